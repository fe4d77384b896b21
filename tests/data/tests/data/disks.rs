//! A VM gives up its disk only if its host is lost or a user asks for that.

use crate::harness::{Case, Cluster, case, stays, until};

pub const ALL: &[Case] = &[
    case!(1, a_drain_without_a_target_leaves_the_vm_running),
    case!(3, a_drain_keeps_a_compose_application_together),
    case!(2, a_start_fails_and_keeps_the_disk_if_the_port_is_taken),
    case!(3, a_host_that_boots_late_after_a_power_failure_keeps_its_vms),
    case!(1, a_preempted_vm_comes_back_with_its_disk),
];

fn a_drain_without_a_target_leaves_the_vm_running(c: &Cluster) {
    c.run("--name db img serve");
    c.good("blixard exec db put /file orders; blixard node drain n1");
    stays(3, "db runs", || c.vm("db")["phase"] == "running");
    c.good("blixard node uncordon n1");
    c.has("db", "/file", "orders");
}

fn a_drain_keeps_a_compose_application_together(c: &Cluster) {
    c.write(
        "compose.yaml",
        "name: shop
services:
  db: {image: img, command: serve}
  web: {image: img, command: serve, depends_on: [db]}",
    );
    c.good("blixard compose up -d; blixard exec shop-web-1 put /file uploads");
    let home = c.host_of("shop-db-1");
    c.good(format!("blixard node drain n{home}"));
    stays(5, "web exists", || c.vm("shop-web-1")["desired"] == "running");
    c.until_phase("shop-web-1", "running");
    c.good(format!("blixard node uncordon n{home}; blixard compose up -d"));
    assert_eq!(c.host_of("shop-web-1"), c.host_of("shop-db-1"));
    c.has("shop-web-1", "/file", if c.host_of("shop-web-1") == home { "uploads" } else { "-" });
}

fn a_start_fails_and_keeps_the_disk_if_the_port_is_taken(c: &Cluster) {
    c.run("--name db -p 5432:5432 img serve");
    c.good("blixard exec db put /file orders; blixard stop db");
    let other_program = c.listen(c.host_of("db"), 5432);
    c.fails("blixard start db", "5432");
    drop(other_program);
    c.good("blixard start db");
    c.has("db", "/file", "orders");
}

fn a_host_that_boots_late_after_a_power_failure_keeps_its_vms(c: &Cluster) {
    c.good("blixard node cordon n1 n2");
    c.run("--name db img serve");
    c.good("blixard node uncordon n1 n2; blixard exec db put /file orders; blixard exec db sync");
    c.power_off(&[1, 2, 3]);
    c.boot(&[1, 2]);
    stays(20, "db waits for n3", || c.vm("db")["node"] == "n3");
    c.boot(&[3]);
    until("db has started again", || c.vm("db")["start"] == 2);
    c.has("db", "/file", "orders");
}

fn a_preempted_vm_comes_back_with_its_disk(c: &Cluster) {
    let run = "blixard run -d --wait ready --pull never -m 3G";
    c.good(format!("{run} --name db img serve; blixard exec db put /file orders"));
    let other = c.in_project("test");
    other.good(format!("{run} --priority 501 --preempt lower-priority --name build img serve"));
    assert_ne!(c.vm("db")["phase"], "running");
    other.good("blixard rm -f build");
    c.has("db", "/file", "orders");
}
