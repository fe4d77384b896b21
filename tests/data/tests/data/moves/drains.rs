//! Drains, removals of nodes, rebalancing and preemptions move VMs with their data.

use super::{run_on_n1, until_empty};
use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(2, a_drain_leaves_nothing_on_a_host_and_restarts_only_what_it_must).long(),
    case!(2, a_node_is_removed_with_its_data_moved_or_not_at_all).long(),
    case!(2, rebalancing_moves_vms_live_and_then_proposes_nothing).long(),
    case!(2, a_victim_of_a_preemption_moves_live).long(),
];

const RUN: &str = "blixard run -d --wait ready --pull never --disk 64M";

fn a_drain_leaves_nothing_on_a_host_and_restarts_only_what_it_must(c: &Cluster) {
    let vms = [("db", "-v data:/data img writer"), ("old", "img pinned"), ("picky", "img picky")];
    let resting = ["stopped", "suspended"].map(|vm| (vm, "img serve"));
    for (vm, words) in vms.iter().chain(&resting) {
        run_on_n1(c, &format!("--name {vm} {words}"));
        c.good(format!("blixard exec {vm} put /file {vm}"));
    }
    run_on_n1(c, "--name gone -v spare:/spare img serve");
    c.good("blixard exec gone put /spare/file rows; blixard stop gone stopped; blixard rm gone");
    c.good("blixard suspend suspended; blixard volume snapshot spare first");
    let plan = c.list("node drain --dry-run n1");
    let methods: Vec<_> = plan.iter().map(|vm| vm["method"].as_str().unwrap()).collect();
    assert_eq!(methods, ["live", "restart", "live", "idle", "idle"]);
    assert!(plan.iter().all(|vm| vm["target"] == "n2" && vm["keeps_disk"] == true && vm["reason"].is_null()));
    c.says("blixard node drain --dry-run n1 | grep stopped", "64 MiB");
    c.says("blixard node drain --dry-run n1 | grep spare", "volume default/spare");

    assert_eq!(c.good("blixard node drain --wait n1 2>progress"), "n1");
    c.says("cat progress", "default/db has left");
    assert_eq!(c.vmm_count(1), 0);
    until_empty(c, 1);
    c.good("blixard start stopped; blixard resume suspended");
    for (vm, start) in [("db", 1), ("old", 2), ("picky", 2), ("stopped", 2), ("suspended", 1)] {
        c.has(vm, "/file /lost", &format!("{vm}\n-"));
        assert_eq!((c.host_of(vm), c.vm(vm)["start"].take()), (2, start.into()), "{vm}");
    }
    c.run("--name reader -v spare:/spare img serve");
    c.has("reader", "/spare/file", "rows");
    c.good("blixard node drain --wait n1");
}

fn a_node_is_removed_with_its_data_moved_or_not_at_all(c: &Cluster) {
    c.good("blixard node cordon n1");
    c.run("--name db -v data:/data img serve");
    c.run("--name bound --constraint node=n2 img serve");
    c.good("blixard node uncordon n1; blixard exec db put /file own + put /data/file rows");
    c.fails("blixard node rm n2", "default/bound stays");
    assert_eq!((c.host_of("db"), c.get("/v1/nodes/n2")["draining"].take()), (2, false.into()));

    c.fails("blixard node drain --wait n2", "not everything can leave n2");
    assert_eq!((c.host_of("db"), c.vm("bound")["phase"].take()), (1, "running".into()));
    c.good("blixard node uncordon n2; blixard rm -f bound; blixard migrate db --to n2");
    assert_eq!(c.good("blixard node rm n2 2>progress"), "n2");
    assert_eq!((c.list("node ls").len(), c.host_of("db"), c.vm("db")["start"].take()), (1, 1, 1.into()));
    c.has("db", "/file /data/file", "own\nrows");
}

fn rebalancing_moves_vms_live_and_then_proposes_nothing(c: &Cluster) {
    c.with_mesh(2);
    let vms = ["a", "b", "c", "d"];
    c.good("blixard node cordon n2");
    vms.iter().for_each(|vm| drop(c.good(format!("{RUN} --name {vm} -m 700M img serve"))));
    c.good("blixard node uncordon n2");
    assert_eq!(c.list("cluster rebalance").len(), 2);
    assert_eq!(vms.map(|vm| c.host_of(vm)), [1; 4]);
    c.good("blixard cluster rebalance --apply");
    assert_eq!(vms.iter().filter(|vm| c.host_of(vm) == 2).count(), 2);
    assert!(vms.iter().all(|vm| c.vm(vm)["start"] == 1));
    assert!(c.list("migrate --list").iter().all(|it| it["cause"] == "rebalance"));
    assert!(c.list("cluster rebalance").is_empty());
}

fn a_victim_of_a_preemption_moves_live(c: &Cluster) {
    c.with_mesh(2);
    c.good(format!("blixard node cordon n2; {RUN} --name db -m 3G img serve; blixard node uncordon n2"));
    c.good("blixard exec db put /file cached");
    let important = "--constraint node=n1 --priority 501 --preempt lower-priority";
    c.good(format!("{RUN} --name build -m 3G {important} img serve"));
    assert_eq!((c.host_of("build"), c.host_of("db"), c.vm("db")["start"].take()), (1, 2, 1.into()));
    c.has("db", "/file", "cached");
}
