//! VMs leave lost and drained hosts with their data.

use std::time::Instant;

use nix::sys::signal::Signal;

use super::ceph::Ceph;
use super::{remove_all, until_moved};
use crate::harness::{Case, Cluster, case, host_in, stays, until};

pub const ALL: &[Case] = &[
    case!(0, vms_of_a_killed_host_run_elsewhere_with_their_data_and_can_return).long(),
    case!(0, a_host_that_is_cut_off_can_write_nothing).long(),
    case!(0, stopped_vms_and_idle_volumes_leave_a_dead_node).long(),
    case!(0, a_drained_node_hands_everything_over_and_is_removed).long(),
];

/// Lets `create` put everything on n3.
fn on_n3(c: &Cluster, create: impl FnOnce()) {
    c.good("blixard node cordon n1 n2");
    create();
    c.good("blixard node uncordon n1 n2");
}

/// Drains the other nodes, so that the VM must go to n3.
fn bring_to_n3(c: &Cluster, vm: &str) {
    c.until_formed(3);
    c.good("blixard node cordon n1 n2; blixard node drain n1 n2");
    until("it runs on n3", || c.vm(vm)["phase"] == "running" && c.host_of(vm) == 3);
    c.good("blixard node uncordon n1 n2");
}

fn vms_of_a_killed_host_run_elsewhere_with_their_data_and_can_return(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 3) else { return };
    on_n3(c, || {
        c.run("--name db --storage fast -v data:/data img serve");
        c.run("--name mixed --on-node-loss restart -v rows:/rows:storage=slow img serve");
        c.run("--name tied --storage fast -v logs:/logs:storage=local img serve");
    });
    c.good("blixard exec mixed put /a own + put /rows/a rows + sync; blixard exec tied put /a own + sync");
    for word in ["one", "two"] {
        c.good(format!("blixard exec db put /a {word} + put /data/a {word} + sync + put /data/a unflushed"));
        let (blocked, killed) = (ceph.blocklist().len(), Instant::now());
        c.power_off(&[3]);
        until_moved(c, "db", 3);
        println!("[db runs again after {:.1?}]", killed.elapsed());
        c.has("db", "/a /data/a", &format!("{word}\n{word}"));
        assert!(ceph.blocklist().len() >= blocked + 2);
        until_moved(c, "mixed", 3);
        c.has("mixed", "/a /rows/a", "-\nrows");
        assert_eq!(c.host_of("tied"), 3);

        c.good("blixard exec db put /a away + put /data/a away + sync");
        let starts = c.starts("db");
        c.boot(&[3]);
        c.has("tied", "/a", "own");
        stays(2, "db is not started on n3", || c.starts("db") == starts);
        bring_to_n3(c, "db");
        c.has("db", "/a /data/a", "away\naway");
        until("both run on n3", || c.vm("mixed")["phase"] == "running" && c.host_of("mixed") == 3);
    }
    remove_all(c);
    ceph.until_unused();
}

fn a_host_that_is_cut_off_can_write_nothing(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 3) else { return };
    on_n3(c, || c.run("--name db --storage fast -v data:/data img serve"));
    // In the second round nothing freezes the VM, so only Ceph protects its data.
    for (word, services) in [("one", &["node"][..]), ("two", &["node", "agent", "rbd"])] {
        c.good(format!("blixard exec db put /a {word} + put /data/a {word} + sync + put /data/a stale"));
        let devices = ceph.devices(3);
        assert_eq!(devices.len(), 2);
        let write = |device: &String| {
            let options = "bs=4096 seek=8192 count=1 oflag=direct conv=notrunc,nocreat,fsync";
            c.shell(format!("dd if=/dev/urandom of={device} {options}")).is_good
        };
        assert!(devices.iter().all(write));
        services.iter().for_each(|service| c.signal(service, 3, Signal::SIGSTOP));
        until_moved(c, "db", 3);
        c.has("db", "/a /data/a", &format!("{word}\n{word}"));
        c.good("blixard exec db put /a away + put /data/a away + sync");
        let read = "blixard exec db digest / 32 1 + digest /data 32 1";
        let digests = c.good(read);
        assert!(!devices.iter().any(write));

        services.iter().for_each(|service| c.signal(service, 3, Signal::SIGCONT));
        until("n3 has unmapped the images", || ceph.devices(3).is_empty());
        bring_to_n3(c, "db");
        c.has("db", "/a /data/a", "away\naway");
        assert_eq!(c.good(read), digests);
    }
    remove_all(c);
    ceph.until_unused();
}

/// Creates a stopped VM, a volume without a VM and a snapshot.
fn create_idle(c: &Cluster) {
    c.run("--name idle --storage fast -v data:/data -v spare:/spare -v junk:/junk img serve");
    c.good("blixard exec idle put /a own + put /data/a data + put /spare/a spare; blixard stop idle");
    c.good("blixard update idle --clear volumes -v data:/data; blixard volume snapshot spare s");
}

fn use_idle(c: &Cluster) {
    c.good("blixard volume grow spare 96M; blixard volume clone spare@s copy; blixard volume rm junk");
    c.good("blixard start idle");
    c.has("idle", "/a /data/a", "own\ndata");
    c.run("--name reader -v spare:/spare -v copy:/copy img serve");
    c.has("reader", "/spare/a /copy/a", "spare\nspare");
}

fn stopped_vms_and_idle_volumes_leave_a_dead_node(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 3) else { return };
    on_n3(c, || create_idle(c));
    c.power_off(&[3]);
    until("the volumes have left", || {
        ["spare", "spare@s"].iter().all(|it| host_in(&c.get(format!("volumes/{it}"))) != 3)
    });
    use_idle(c);
    c.good("blixard node rm --force n3");
    remove_all(c);
    ceph.until_unused();
}

fn a_drained_node_hands_everything_over_and_is_removed(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 3) else { return };
    on_n3(c, || {
        create_idle(c);
        c.run("--name db --storage fast -v rows:/rows img serve");
    });
    c.good("blixard exec db put /a own + put /rows/a rows");
    assert!(!c.shell("blixard node drain n3").all.contains("empty disk"));
    until_moved(c, "db", 3);
    c.has("db", "/a /rows/a", "own\nrows");
    assert!(c.list("volume ls --kept").is_empty());
    c.until("blixard node rm n3");
    assert_eq!((ceph.blocklist(), ceph.devices(3)), (vec![], vec![]));
    use_idle(c);
    remove_all(c);
    ceph.until_unused();
}
