//! Disks of VMs: kept across restarts, forked, in a thin pool, and lost.

use std::process::Command;

use blixard_lab::{Answer, Host, PageServer, STATE, assert_no_traces, eventually};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(a_debian_image_runs_and_keeps_its_disk_across_a_restart).long(),
    one_host!(forks_continue_from_a_running_vm_with_their_own_name_address_and_disk).also_in_rig().warm(),
    one_host!(a_lost_volume_is_reported_by_name_and_not_replaced).long(),
    one_host!(a_thin_pool_keeps_old_disks_and_takes_new_ones).only_in_rig(),
    one_host!(a_guest_that_fills_a_thin_pool_is_paused_until_there_is_room).only_in_rig(),
];

fn a_debian_image_runs_and_keeps_its_disk_across_a_restart(host: Host) {
    host.import("debian");
    host.run("deb", &["--memory", "256M", "--disk", "256M"], "debian", &["sleep", "100000"]);
    assert!(host.exec("deb", &["cat", "/etc/os-release"]).contains("bookworm"));
    assert!(host.exec("deb", &["dpkg", "-l", "bash"]).contains("ii"));
    host.exec("deb", &["sh", "-c", "echo kept > /root/file; sync"]);
    host.blixard(&["stop", "deb"]).good();
    assert_eq!(host.inspect("deb")["phase"], "stopped");
    host.blixard(&["start", "--wait", "ready", "deb"]).good();
    assert_eq!(host.exec("deb", &["cat", "/root/file"]).trim(), "kept");
    // The guest can only write to its own disk of 256 MiB.
    let full = host.blixard(&["exec", "deb", "dd", "if=/dev/zero", "of=/root/full", "bs=1M", "count=400"]);
    assert_ne!(full.code, 0, "400 MiB must not fit on a disk of 256 MiB");
    host.remove("deb");
    host.blixard(&["image", "rm", "debian"]).good();
    assert_no_traces();
}

fn forks_continue_from_a_running_vm_with_their_own_name_address_and_disk(host: Host) {
    // The secret is only in the memory of one process, and the file mostly in the guest's page cache. Another
    // process writes to the disk all the time. If memory has the checksum of a part, that part was on the
    // disk before.
    let script = "read secret </proc/sys/kernel/random/uuid
        while :; do
            n=$(((n + 1) % 8)); rm -f /run/sum.$n; head -c 300000 /dev/urandom >/root/part.$n
            md5sum /root/part.$n >/run/new; sync; mv /run/new /run/sum.$n
        done &
        echo $! >/run/writer
        while :; do echo $secret >/run/says; mv /run/says /run/said; sleep 1; done";
    host.run("one", &[], "busybox", &["sh", "-c", script]);
    let begin = "until [ -s /run/said ] && [ -s /run/sum.0 ]; do sleep 1; done; head -c 2000000 /dev/urandom >/root/file
        cat /run/said; md5sum </root/file";
    let before = host.exec("one", &["sh", "-c", begin]);
    let page = PageServer::start("hello");
    let continues = |vm: &str| {
        let view = host.inspect(vm);
        let address = view["addresses"][0].as_str().unwrap();
        let look = format!(
            "kill $(cat /run/writer); rm -f /run/said; until [ -s /run/said ]; do sleep 1; done; sync
            echo 3 >/proc/sys/vm/drop_caches; cat /run/said; md5sum </root/file
            parts=$(cat /run/sum.* | md5sum -c 2>&1); echo \"$parts\" | grep -vc ': OK$'
            hostname; ip -o -4 addr show eth0 | awk '{{ print $4 }}'; grep -c '^{address}\t{vm}$' /etc/hosts
            wget -q -O - http://$(ip route | awk '/^default/ {{ print $3 }}'):{}/; echo
            dmesg | grep -ciE 'ext4.*error|i/o error|lockup'; echo {vm} >/root/name",
            page.port
        );
        let after = host.exec(vm, &["sh", "-c", &look]);
        let rest = after.strip_prefix(&before).unwrap_or_else(|| panic!("{vm}: {after} instead of {before}"));
        let lines: Vec<&str> = rest.lines().collect();
        assert_eq!(lines[..2], ["0", vm], "{after}");
        // The VM has one address of its own and reaches the host with it. Its kernel reports no errors.
        assert!(lines[2].starts_with(&format!("{address}/")), "{vm}, {address}: {after}");
        assert_eq!(lines[3..], ["1", "hello", "0"], "{vm}: {after}");
    };
    host.blixard(&["fork", "--suspended", "one", "warm"]).good();
    assert_eq!(host.inspect("warm")["phase"], "suspended");
    host.blixard(&["fork", "one", "two"]).good();
    continues("one");
    continues("two");
    // After its first run, a fork is started like any other VM, with its own disk. The kill flushes it.
    host.blixard(&["stop", "-t", "0", "one", "two"]).good();
    host.blixard(&["start", "--wait", "ready", "two"]).good();
    assert_eq!(host.exec("two", &["cat", "/root/name"]).trim(), "two");
    let answer = host.blixard(&["fork", "one"]);
    assert!(answer.code == 4 && answer.err.contains("blixard start one"), "{answer:?}");
    host.blixard(&["rm", "-f", "one", "two"]).good();
    // A suspended fork does not need its parent: it can be forked and started itself.
    host.blixard(&["fork", "warm", "three"]).good();
    continues("three");
    host.blixard(&["start", "--wait", "ready", "warm"]).good();
    continues("warm");
    host.blixard(&["rm", "-f", "warm", "three"]).good();
    assert_no_traces();
}

fn a_lost_volume_is_reported_by_name_and_not_replaced(host: Host) {
    // The file is only in the guest's page cache when its VM is removed. The workload keeps changing the
    // block with its inode, so `sync` alone leaves that in the journal, which a read-only mount skips.
    host.run("hasty", &["-v", "cached:/data"], "busybox", &["sh", "-c", "while :; do : >/data/busy; done"]);
    host.exec("hasty", &["sh", "-c", "echo saved >/data/file"]);
    host.remove("hasty");
    host.run_idle("lost", &["-v", "cached:/data:ro"]);
    assert_eq!(host.exec("lost", &["cat", "/data/file"]).trim(), "saved");
    host.blixard(&["stop", "lost"]).good();
    let id = host.inspect("lost")["id"].as_str().unwrap().to_owned();
    host.sh(&format!("rm {STATE}/agent/volumes/{id}.img")).good();
    host.blixard(&["start", "lost"]);
    let answer = host.wait_for("ready", "lost");
    assert_ne!(answer.code, 0, "{answer:?}");
    let view = host.inspect("lost");
    assert_eq!(view["phase"], "failed", "{view}");
    assert!(view["reason"].as_str().is_some_and(|r| r.contains("volume")), "{view}");
    host.remove("lost");
    host.blixard(&["volume", "rm", "cached"]).good();
    assert_no_traces();
}

fn a_thin_pool_keeps_old_disks_and_takes_new_ones(host: Host) {
    host.run_idle("old", &[]);
    host.exec("old", &["sh", "-c", "echo kept >/root/file; sync"]);
    host.blixard(&["stop", "old"]).good();
    // The rig's second disk is empty.
    use_pool(host, "/dev/vdb");
    host.blixard(&["start", "--wait", "ready", "old"]).good();
    assert_eq!(host.exec("old", &["cat", "/root/file"]).trim(), "kept");
    host.remove("old");
    forks_continue_from_a_running_vm_with_their_own_name_address_and_disk(host);
    host.run_idle("big", &["--disk", "16G"]);
    let before = pool_mib();
    assert!(before < 64, "an empty disk takes {before} MiB");
    host.exec("big", &["sh", "-c", "dd if=/dev/zero of=/root/file bs=1M count=64 2>/dev/null; sync"]);
    assert!(pool_mib() >= before + 64);
    // Space of files that a guest deletes becomes free in the pool when the guest's kernel discards it.
    host.exec("big", &["sh", "-c", "rm /root/file; sync"]);
    eventually("the space is free again", pool_mib, |taken| *taken <= before + 4);
    host.remove("big");
    assert_no_traces();
}

fn a_guest_that_fills_a_thin_pool_is_paused_until_there_is_room(host: Host) {
    let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
    file.as_file().set_len(256 << 20).unwrap();
    let disk = output("losetup", &["--find", "--show", file.path().to_str().unwrap()]);
    use_pool(host, disk.trim());
    host.run_idle("ballast", &["--cold", "--disk", "256M"]);
    host.blixard(&["stop", "-t", "0", "ballast"]).good();
    // NAME (MAJOR:MINOR) of the only volume
    let listed = output("dmsetup", &["ls", "--target", "thin"]);
    let ballast = listed.split_whitespace().next().unwrap();
    let pool = format!("{}-pool", ballast.rsplit_once('-').unwrap().0);
    let script = "head -c 1000000 /dev/urandom >/run/part; until [ -e /run/go ]; do sleep 1; done; sleep 1
        for n in $(seq 16); do cat /run/part; done >/root/file; sync; touch /run/done; sleep 100000";
    host.run("writer", &["--cold", "--disk", "256M"], "busybox", &["sh", "-c", script]);

    // The host fills most of the pool, because a guest in the rig is slow.
    let status = output("dmsetup", &["status", &pool]);
    // BEGIN LENGTH thin-pool TRANSACTION METADATA USED/ALL in blocks of 64 KiB
    let (used, all) = status.split_whitespace().nth(5).unwrap().split_once('/').unwrap();
    let free_mib = (all.parse::<u64>().unwrap() - used.parse::<u64>().unwrap()) / 16;
    let minor = output("dmsetup", &["info", "--columns", "--noheadings", "-o", "minor", ballast]);
    let (to, count) = (format!("of=/dev/dm-{}", minor.trim()), format!("count={}", free_mib - 4));
    output("dd", &["if=/dev/zero", &to, "bs=1M", &count, "oflag=direct", "conv=nocreat"]);

    host.exec("writer", &["touch", "/run/go"]);
    let shown = |phase: &str| eventually(phase, || host.inspect("writer"), |vm| vm["phase"] == phase);
    let view = shown("paused").to_string();
    assert!(view.contains("no room"), "{view}");
    host.remove("ballast");
    shown("running");
    let check = "until [ -e /run/done ]; do sleep 1; done; echo 3 >/proc/sys/vm/drop_caches
        for n in $(seq 16); do cat /run/part; done | cmp - /root/file && echo same
        dmesg | grep -iE 'ext4.*error|i/o error'; true";
    assert_eq!(host.exec("writer", &["sh", "-c", check]).trim(), "same");
    host.remove("writer");
    assert_no_traces();
}

/// Runs a program of the host, which must succeed.
fn output(program: &str, args: &[&str]) -> String {
    Answer::of(Command::new(program).args(args)).good()
}

pub fn use_pool(host: Host, disk: &str) {
    host.configure(&format!("BLIXARD_AGENT_POOL={disk}"));
    host.sh("systemctl restart blixard-agent").good();
}

/// How much of the thin pool is taken.
fn pool_mib() -> u64 {
    let status = output("dmsetup", &["status", "--target", "thin-pool"]);
    // NAME: BEGIN LENGTH thin-pool TRANSACTION METADATA USED/ALL in blocks of 64 KiB
    let data = status.split_whitespace().nth(6).unwrap_or_else(|| panic!("{status}"));
    data.split('/').next().unwrap().parse::<u64>().unwrap() / 16
}
