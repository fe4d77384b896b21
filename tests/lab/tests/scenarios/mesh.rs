//! One network across hosts. The suite `mesh` runs the same script with WireGuard and other firewalls.

use blixard_lab::{Cluster, SOURCE};

use crate::scenario::{Scenario, three_hosts};

pub const ALL: &[Scenario] = &[
    three_hosts!(an_application_answers_on_each_node_through_updates_and_failures),
    three_hosts!(a_hundred_vms_leave_no_link_route_or_rule).warm().long(),
];

fn play(cluster: &Cluster, script: &str) {
    let [first] = cluster.hosts();
    assert!(first.script(&format!("python3 -B {SOURCE}/tests/mesh/{script}")).status().unwrap().success());
}

fn an_application_answers_on_each_node_through_updates_and_failures(cluster: &Cluster) {
    play(cluster, "shop.py");
}

fn a_hundred_vms_leave_no_link_route_or_rule(cluster: &Cluster) {
    play(cluster, "leftovers.py");
}
