//! Services of a host restart, and Ceph does not answer.

use std::time::Duration;

use super::ceph::Ceph;
use super::remove_all;
use crate::harness::{Case, Cluster, case, stays, until, within};

pub const ALL: &[Case] = &[
    case!(0, a_vm_keeps_its_volumes_while_services_restart_and_after_a_reboot).long(),
    case!(0, without_a_quorum_only_vms_on_ceph_wait).long(),
];

fn a_vm_keeps_its_volumes_while_services_restart_and_after_a_reboot(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 1) else { return };
    c.run("--name db --storage fast -v data:/data img serve");
    for (service, is_killed) in [("agent", false), ("agent", true), ("rbd", false), ("rbd", true)] {
        if is_killed {
            c.kill(service, 1)
        } else {
            c.stop(service, 1)
        }
        c.start(service, 1);
        c.until_serves(1);
        let word = format!("{service}-{is_killed}");
        c.until(format!("blixard exec db put /data/a {word} + sync"));
        // If the service ended during a check of the storage, snapshots are refused until the next one.
        c.until(format!("blixard volume snapshot data {word}"));
        c.good("blixard volume grow data +16M");
        c.has("db", "/data/a", &word);
        assert_eq!((c.starts("db"), ceph.devices(1).len(), ceph.blocklist().len()), (1, 2, 0));
    }
    c.good("blixard stop db");
    until("the images are unmapped", || ceph.devices(1).is_empty());
    c.good("blixard start db; blixard exec db put /a own + sync");
    c.power_off(&[1]);
    c.boot(&[1]);
    c.has("db", "/a /data/a", "own\nrbd-true");
    c.good("blixard exec db put /a unflushed");
    c.shut_down(1);
    c.boot(&[1]);
    c.has("db", "/a", "unflushed");
    remove_all(c);
    ceph.until_unused();
}

fn without_a_quorum_only_vms_on_ceph_wait(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 1) else { return };
    let is = |state: &str| {
        let metrics = c.quietly("curl -fsS --unix-socket 1/api.sock http://localhost/metrics").out;
        metrics.contains(&format!(r#"blixard_storage_state{{node="n1",state="{state}",storage="fast"}} 1"#))
    };
    c.run("--name db --storage fast -v data:/data img serve");
    c.run("--name gone --storage fast img serve");
    c.good("blixard exec db put /a own + put /data/a rows; blixard stop db gone");
    until("the images are unmapped", || ceph.devices(1).is_empty());
    assert!(is("ready"));

    ceph.stop_monitor();
    let _client = c.spawn("blixard start db");
    c.good("blixard rm gone");
    c.run("--name web -v files:/files img serve");
    c.good("blixard exec web put /files/a page; blixard volume snapshot files s; blixard restart web");
    c.has("web", "/files/a", "page");
    c.good("blixard rm -f web");
    c.until("blixard inspect db | grep 'monitors do not answer'");
    within(Duration::from_secs(120), "the storage is away", || is("away"));
    c.says("blixard storage ls", "away");
    c.says("blixard storage inspect fast", "monitors do not answer");
    stays(2, "db waits", || c.vm("db")["phase"] == "preparing");

    ceph.start_monitor();
    c.has("db", "/a /data/a", "own\nrows");
    within(Duration::from_secs(120), "the storage is back", || is("ready"));
    remove_all(c);
    ceph.until_unused();
}
