//! A host that cannot reach the others.

use std::process::Stdio;

use blixard_lab::{Answer, Cluster, Host, is_lab, until};

use crate::scenario::{Scenario, three_hosts};
use crate::workers::{self, LEASE_IS_OVER};

pub const ALL: &[Scenario] = &[
    three_hosts!(vms_of_an_isolated_host_freeze_run_elsewhere_and_stop_when_it_returns).also_in_rig(),
    three_hosts!(an_isolated_host_without_an_agent_freezes_its_vms_in_time),
];

/// Cuts a host off. Checks that its VM is frozen before the cluster places it elsewhere.
fn isolate(cluster: &Cluster, host: Host, vm: &str) {
    let [first] = cluster.hosts();
    let number = |answer: Answer| answer.good().trim().parse::<i64>().unwrap();
    let now_ms = |host: Host| number(host.sh("date +%s%3N"));
    // Hosts of a rig have their own clocks. The time for the reply only makes the check stricter.
    let ahead = if is_lab() { 0 } else { now_ms(host) - now_ms(first) };
    // The loop starts no process, because twenty per second are too many for an emulated host.
    let freeze = format!("{}/cgroup.freeze", cluster.cgroup(vm));
    let watch = format!("exec 3<> <(:); while read -r x <{freeze} && [ $x = 0 ]; do read -t 0.05 -u 3; done");
    let watcher = host.script(&format!("{watch}; date +%s%3N")).stdout(Stdio::piped()).spawn().unwrap();
    host.disconnect();
    workers::until_elsewhere(cluster, host, vm);
    let placed = now_ms(first);
    assert!(cluster.stands_still(host, vm));
    let frozen = number(watcher.wait_with_output().unwrap().into()) - ahead;
    assert!(frozen < placed, "it was frozen {} ms after it was placed elsewhere", frozen - placed);
}

fn vms_of_an_isolated_host_freeze_run_elsewhere_and_stop_when_it_returns(cluster: &Cluster) {
    let [first, isolated] = cluster.hosts();
    workers::run_movable(cluster, isolated, "web");
    workers::run_pinned(isolated, "db");
    let db = cluster.life("db");

    isolate(cluster, isolated, "web");
    until("the freeze is logged", || isolated.log().contains("lease: VM frozen"));
    assert!(!cluster.stands_still(isolated, "db"), "a VM that waits for its host must keep running");
    assert_eq!(cluster.life("db"), db);
    let (status, _) = isolated.request("GET", "/v1/cluster?linearizable=true", "").unwrap();
    assert_eq!(status, 503, "a node without a majority must not confirm reads");
    let web = cluster.life("web");

    isolated.reconnect();
    isolated.until(&format!("[ ! -e {} ]", cluster.cgroup("web")));
    cluster.until_up(isolated);
    assert_eq!([cluster.life("web"), cluster.life("db")], [web, db]);
    assert_eq!(["web", "db"].map(|vm| first.vm(vm)["epoch"].take()), [2, 1]);
}

fn an_isolated_host_without_an_agent_freezes_its_vms_in_time(cluster: &Cluster) {
    let [_, isolated] = cluster.hosts();
    workers::run_movable(cluster, isolated, "web");
    isolated.sh("systemctl stop blixard-agent").good();
    isolated.until(LEASE_IS_OVER);
    assert!(!cluster.stands_still(isolated, "web"), "it must keep running while the node has a lease");

    isolate(cluster, isolated, "web");
    let web = cluster.life("web");
    isolated.reconnect();
    isolated.catch_up();
    assert!(cluster.stands_still(isolated, "web"), "nothing may thaw the VM while there is no agent");

    isolated.sh("systemctl start blixard-agent").good();
    isolated.until(&format!("[ ! -e {} ]", cluster.cgroup("web")));
    cluster.until_up(isolated);
    assert_eq!(cluster.life("web"), web);
}
