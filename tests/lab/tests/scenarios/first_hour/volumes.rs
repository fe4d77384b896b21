//! Named volumes: they outlive VMs, are copied, and go back to snapshots.

use blixard_lab::Host;

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(a_volume_passes_data_from_one_vm_to_the_next).long(),
    one_host!(a_volume_in_use_gets_a_snapshot_and_grows_but_is_not_removed).also_in_rig().long(),
    one_host!(a_volume_is_cloned_exported_and_imported).long(),
    one_host!(a_disk_that_is_a_volume_stays_for_the_next_vm_of_the_same_name).long(),
    one_host!(volumes_go_back_with_a_snapshot_of_the_memory).warm().long(),
];

fn a_volume_passes_data_from_one_vm_to_the_next(host: Host) {
    std::fs::write("variables", "A=1\nB=two words\n").unwrap();
    host.enter(
        r#"blixard run --rm --env-file variables -v data:/data busybox sh -c 'echo "$B" >/data/kept'"#,
    );
    assert_eq!(host.enter("blixard run --rm -v data:/data:ro busybox cat /data/kept"), "two words");
    assert_eq!(host.enter("blixard volume ls -q"), "data");
    host.enter("blixard volume rm data");
}

fn a_volume_in_use_gets_a_snapshot_and_grows_but_is_not_removed(host: Host) {
    host.enter("blixard volume create data --size 64M");
    host.run_idle("holder", &["-v", "data:/data"]);
    host.enter("blixard exec holder sh -c 'echo 1 >/data/a; sync'");
    host.enter("blixard volume snapshot data monday");
    host.enter("blixard volume grow data 128M");
    host.fails("blixard volume rm data", "holder");
    host.remove("holder");
    host.shows("blixard volume ls", "data@monday");
    host.shows("blixard volume ls", "128 MiB");
}

fn a_volume_is_cloned_exported_and_imported(host: Host) {
    host.enter("blixard run --rm -v original:/data:size=64M busybox sh -c 'echo rows >/data/file'");
    host.enter("blixard volume clone original copy");
    host.enter("blixard volume export copy -o disk.img");
    host.enter("blixard volume import imported disk.img");
    assert_eq!(host.enter("blixard run --rm -v imported:/data busybox cat /data/file"), "rows");
    host.enter("blixard volume rm original copy imported");
}

fn a_disk_that_is_a_volume_stays_for_the_next_vm_of_the_same_name(host: Host) {
    host.enter("blixard run --name keeper -v whole:/ busybox sh -c 'echo kept >/etc/state'");
    host.enter("blixard rm keeper");
    assert_eq!(host.enter("blixard run --rm --name keeper -v whole:/ busybox cat /etc/state"), "kept");
    host.enter("blixard volume rm whole");
}

fn volumes_go_back_with_a_snapshot_of_the_memory(host: Host) {
    let in_store = |script: &str| host.exec("store", &["sh", "-c", script]);
    host.enter("blixard run --rm -v seed:/seed:size=64M busybox sh -c 'echo old >/seed/file'");
    host.run_idle("store", &["-v", "rows:/rows:size=64M", "-v", "seed:/seed:ro"]);
    // The guest has not flushed the second line when the snapshot is taken.
    in_store("echo a >/rows/file; sync; echo b >>/rows/file; echo c >/dev/shm/mark");
    host.enter("blixard snapshot --memory store before");
    host.enter("blixard snapshot --disk-only store disk");
    host.fails("blixard start store-before", "volumes");

    for round in [1, 2] {
        in_store(&format!("echo {round} >/rows/file; echo {round} >/dev/shm/mark; sync"));
        host.enter("blixard stop store");
        host.enter(&format!("blixard run --rm -v seed:/seed busybox sh -c 'echo {round} >/seed/file'"));
        host.enter("blixard restore store before");
        in_store("sync; echo 3 >/proc/sys/vm/drop_caches");
        assert_eq!(in_store("cat /rows/file /dev/shm/mark /seed/file"), "a\nb\nc\nold\n");
    }
    host.shows("blixard volume ls --kept", "rows");
    host.enter("blixard snapshot rm store-before store@disk");
    host.enter("blixard restart store");
    host.soon_shows("blixard exec store cat /rows/file", "a\nb\n");
    host.remove("store");
    host.enter("blixard volume rm rows seed");
}
