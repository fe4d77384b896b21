//! Common mishaps. After each of them every disk has its data, and every VM runs once.

use std::process::Stdio;

use blixard_lab::{Answer, Cluster, is_lab, until};

use crate::scenario::{Scenario, three_hosts};
use crate::workers::{self, LEASE_IS_OVER, assert_has_disk, assert_runs_once};

pub const ALL: &[Scenario] = &[
    three_hosts!(a_vm_keeps_running_while_its_agent_hangs_for_longer_than_a_lease),
    three_hosts!(a_guest_that_fills_the_disk_of_its_host_is_paused_and_loses_nothing),
    three_hosts!(a_node_that_starts_without_its_folder_keeps_all_disks),
    three_hosts!(a_node_that_is_restored_from_a_backup_keeps_newer_vms),
];

/// The state folder of the node.
const NODE: &str = "/var/lib/blixard/node";

fn a_vm_keeps_running_while_its_agent_hangs_for_longer_than_a_lease(cluster: &Cluster) {
    let [_, host] = cluster.hosts();
    workers::run_movable(cluster, host, "web");
    let life = cluster.life("web");
    host.sh("systemctl kill -s STOP blixard-agent").good();
    host.until(LEASE_IS_OVER);
    assert!(!cluster.stands_still(host, "web"));

    host.sh("systemctl kill -s CONT blixard-agent").good();
    cluster.until_up(host);
    // The agent has missed renewals, so it can freeze VMs until the node reaches it again.
    host.until(&format!("! {LEASE_IS_OVER}"));
    assert_eq!(cluster.life("web"), life);
    assert_runs_once(cluster, "web");
    assert_has_disk(cluster, host, "web");
}

/// Takes all but about 2 MiB of the host's disk, because a guest in the rig would need an hour for that.
const TAKE_MOST_ROOM: &str = "free=$(df --output=avail -B1M /var/lib/blixard/agent | tail -n 1)
    [ $free -le 4 ] || fallocate -l $((free - 2))M $(mktemp /var/lib/blixard/of-others.XXXXXX)";

/// Writes until `/run/enough` exists, at most 40 MiB. Then reads everything from the disk again, and prints
/// `same` and the errors that the guest's kernel has seen.
const WRITE_AND_COMPARE: &str = r#"head -c 524288 /dev/urandom >/run/part; n=0
    while :; do
        cat /run/part >>/data && sync || exit 1
        n=$((n + 1))
        if [ -e /run/enough ] || [ $n = 80 ]; then break; fi
    done
    echo 3 >/proc/sys/vm/drop_caches
    written=$(for i in $(seq $n); do cat /run/part; done | md5sum)
    [ "$(md5sum </data)" = "$written" ] && echo same
    dmesg | grep -iE 'ext4.*error|i/o error'; true"#;

/// Moves the state to a small disk. In the lab, filling the usual one would take 8 GiB of memory.
const SMALL_DISK: &str = "set -e; systemctl stop blixard-node blixard-agent
    mount -t tmpfs -o size=1G,mode=755 small /mnt; cp -a /var/lib/blixard/. /mnt
    mount --bind /mnt /var/lib/blixard";

fn a_guest_that_fills_the_disk_of_its_host_is_paused_and_loses_nothing(cluster: &Cluster) {
    let [first, host] = cluster.hosts();
    if is_lab() {
        host.sh(SMALL_DISK).good();
        // Otherwise the suspicion could reach the log after the node has returned.
        until("the node is suspected", || first.node(host)["status"] != "up");
        host.sh("systemctl start blixard-node").good();
        cluster.until_up(host);
    }
    workers::run_movable(cluster, host, "web");
    let life = cluster.life("web");
    host.sh(TAKE_MOST_ROOM).good();
    let mut write = host.command(&["exec", "web", "sh", "-c", WRITE_AND_COMPARE]);
    let mut writer = write.stdout(Stdio::piped()).spawn().unwrap();
    // Node and agent free some of their own space on a full disk. So a pause can be too short to be seen in
    // the phase, and the host must take the freed space again.
    until("the guest is paused for lack of room", || {
        let ended = writer.try_wait().unwrap();
        let events = first.blixard(&["events", "--filter", "vm=web"]).out;
        if events.lines().any(|event| event.contains("paused") && event.contains("no room")) {
            return true;
        }
        assert_eq!(ended, None, "the guest's writes have ended without a pause:\n{events}");
        // This fails if the guest takes the space first.
        host.sh(TAKE_MOST_ROOM);
        false
    });

    host.sh("rm /var/lib/blixard/of-others.*").good();
    host.retry(&["exec", "web", "touch", "/run/enough"]);
    let compared = Answer::from(writer.wait_with_output().unwrap()).good();
    assert_eq!(compared.trim(), "same", "the guest must find its data, and must not see an error");
    assert_eq!(cluster.life("web"), life);
    assert_runs_once(cluster, "web");
    assert_has_disk(cluster, host, "web");
}

/// A script that runs these commands while the node is stopped.
fn without_node(commands: &str) -> String {
    format!("systemctl stop blixard-node && {commands} && systemctl start blixard-node")
}

fn a_node_that_starts_without_its_folder_keeps_all_disks(cluster: &Cluster) {
    let [_, host] = cluster.hosts();
    workers::run_movable(cluster, host, "web");
    workers::run_pinned(host, "db");
    let db = cluster.life("db");

    // The folder is moved away, as if it were not mounted.
    host.sh(&without_node(&format!("mv {NODE} {NODE}.away"))).good();
    host.until("journalctl -u blixard-node | grep 'VMs of another cluster'");
    // The node has created a cluster of its own, so the host gets no more leases.
    let other = workers::until_elsewhere(cluster, host, "web");
    assert!(cluster.stands_still(host, "web") && !cluster.stands_still(host, "db"));
    assert_runs_once(cluster, "web");

    host.sh(&without_node(&format!("rm -r {NODE} && mv {NODE}.away {NODE}"))).good();
    cluster.until_up(host);
    host.until(&format!("[ ! -e {} ]", cluster.cgroup("web")));
    assert_eq!(cluster.life("db"), db);
    for (host, vm) in [(host, "db"), (host, "web"), (other, "web")] {
        assert_runs_once(cluster, vm);
        assert_has_disk(cluster, host, vm);
    }
}

fn a_node_that_is_restored_from_a_backup_keeps_newer_vms(cluster: &Cluster) {
    let ([first, host], vms) = (cluster.hosts(), ["older", "newer"]);
    workers::run_pinned(host, "older");
    host.sh(&without_node(&format!("cp -a {NODE}/raft /root/backup"))).good();
    cluster.until_up(host);
    first.blixard(&["token", "create", "--role", "viewer", "newer-than-the-backup"]).good();
    workers::run_pinned(host, "newer");
    let lives = vms.map(|vm| cluster.life(vm));

    host.sh(&without_node(&format!("rm -r {NODE}/raft && mv /root/backup {NODE}/raft"))).good();
    cluster.until_up(host);
    assert!(host.blixard(&["token", "ls"]).good().contains("newer-than-the-backup"));
    assert_eq!(vms.map(|vm| cluster.life(vm)), lives);
    for vm in vms {
        assert_runs_once(cluster, vm);
        assert_has_disk(cluster, host, vm);
    }
}
