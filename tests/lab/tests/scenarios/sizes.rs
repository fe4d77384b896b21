//! Disks that grow while a guest fills them, and workloads that run out of memory.
//!
//! The machine of a lab may lack `CAP_SYS_RESOURCE`. Then a running VM can use no disk that is much larger
//! than its memory, and shared volumes do not grow.

use blixard_lab::{Host, eventually};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(disks_grow_under_a_fast_writer_and_a_lack_of_memory_is_explained),
    one_host!(memory_that_programs_hold_counts_as_full_and_the_page_cache_does_not).long(),
    one_host!(a_disk_grows_for_a_folder_with_many_files).long(),
    one_host!(a_shared_volume_grows_and_a_disk_grows_beyond_the_memory).only_in_rig(),
];

/// `tail` keeps its only line in memory.
const USE_ALL_MEMORY: &str = "tail /dev/zero";

fn disks_grow_under_a_fast_writer_and_a_lack_of_memory_is_explained(host: Host) {
    host.sh(&format!(
        "set -e; mkdir /root/shop; cd /root/shop; cat >compose.yaml <<X
services:
  db:
    image: busybox
    container_name: db
    command: sh -c 'mkfifo /dev/go; cat /dev/go; {USE_ALL_MEMORY}; exit'
    volumes: [data:/data]
volumes: {{data: {{}}}}
X
        blixard defaults set --memory 260M --disk 64M
        blixard compose up -d"
    ))
    .good();
    assert!(host.blixard(&["defaults", "show"]).good().contains("\nmemory    260 MiB   project\n"));
    // After the pause, init waits for a writer instead of measuring.
    let fill = "sleep 2; for file in /large /data/large; do dd if=/dev/zero of=$file bs=64k count=1280; done";
    host.exec("db", &["sh", "-ec", fill]);
    let before = host.inspect("db");
    host.sh("cd /root/shop && blixard defaults set --memory 1G --disk 2G && blixard compose up -d").good();
    let after = host.inspect("db");
    assert_eq!((&after["id"], &after["generation"]), (&before["id"], &before["generation"]));
    assert_eq!(after["spec"]["memory_mib"], 260);

    host.blixard(&["exec", "db", "sh", "-c", "echo >/dev/go"]);
    let ended = host.wait_for("stopped", "db");
    assert!(ended.out.trim() == "137" && ended.err.contains("mem_limit: 520M"), "{}{}", ended.out, ended.err);
    assert!(host.blixard(&["ps", "-a"]).good().contains("stopped (out of memory)"));
    let events = host.blixard(&["events"]).good();
    assert!(events.contains("its disk has 128 MiB") && events.contains("ran out of memory"), "{events}");
}

fn memory_that_programs_hold_counts_as_full_and_the_page_cache_does_not(host: Host) {
    for (name, file) in [("cache", "/file"), ("leak", "/held/file")] {
        host.run_idle(name, &["-m", "160M", "--disk", "256M", "--tmpfs", "/held:size=150M"]);
        host.exec(name, &["sh", "-ec", &format!("dd if=/dev/zero of={file} bs=1M count=80; sync")]);
    }
    let permille = |name: &str| {
        let stats = host.get("/v1/stats");
        stats["vms"].as_array().unwrap().iter().find(|vm| vm["name"] == name).unwrap()["memory_full_permille"]
            .as_u64()
    };
    let first = eventually("the guest reports it", || permille("leak"), Option::is_some).unwrap();
    host.exec("leak", &["sh", "-c", "dd if=/dev/zero of=/held/more bs=1M count=8"]);
    eventually("it has grown", || permille("leak"), |now| *now > Some(first + 40));
    // The other guest has measured its memory between these two reports.
    assert_eq!(permille("cache"), None);
    host.exec("leak", &["sh", "-c", "rm /held/*"]);
    eventually("it is free again", || permille("leak"), Option::is_none);
}

fn a_disk_grows_for_a_folder_with_many_files(host: Host) {
    // A disk of 32 MiB has 8,192 inodes.
    host.sh(
        "set -e; blixard defaults set --disk 32M; mkdir /root/many; cd /root/many; seq 9000 | xargs touch",
    )
    .good();
    let script = format!("set -- /many/*; echo $#; exec {USE_ALL_MEMORY}");
    let ran = host.blixard(&["run", "--rm", "-v", "/root/many:/many:ro", "busybox", "sh", "-c", &script]);
    assert_eq!((ran.code, ran.out.trim()), (137, "9000"), "{}", ran.err);
    assert!(ran.err.contains("blixard run --memory 512M"), "{}", ran.err);
}

fn a_shared_volume_grows_and_a_disk_grows_beyond_the_memory(host: Host) {
    host.sh("blixard defaults set --disk 128M && blixard volume create --shared files").good();
    host.run_idle("one", &["-v", "files:/files"]);
    let write = |file: &str, mib: u32| {
        host.exec("one", &["sh", "-c", &format!("dd if=/dev/zero of={file} bs=1M count={mib}")])
    };
    write("/files/large", 160);
    write("/large", 400);
}
