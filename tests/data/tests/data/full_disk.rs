//! A full disk can always be cleaned up, and what it holds continues by itself.

use std::fs;

use crate::harness::{Case, Cluster, User, case, stays, until};

pub const ALL: &[Case] = &[
    case!(0, restarts_leave_the_reserves_for_removals),
    case!(0, restarts_and_jobs_wait_for_room_and_say_so),
    case!(0, a_full_follower_holds_only_its_own_vms_until_its_reserve_is_low).long(),
];

/// Puts these services of a host on one file system, with reserves that are not low.
fn mount_disk(c: &Cluster, host: u32, services: &str) {
    c.good(format!(
        "mkdir disk; mount -t tmpfs -o size=2G none disk
        for it in {services}; do
            mkdir -p {host}/$it; mkdir -m 700 disk/$it; mount --bind disk/$it {host}/$it
            fallocate -l 80M disk/$it/blixard.reserve
        done"
    ));
}

/// Until the result is dropped, takes all room like a guest that continues whenever there is some.
fn fill(c: &Cluster) -> impl Sized + use<> {
    c.until("mount -o remount,size=$(($(df -k --output=used disk | tail -n 1) + 4096))k disk");
    c.spawn("sh -c 'while :; do head -c 32M /dev/zero >>disk/filler 2>/dev/null; sleep .1; done'")
}

fn make_room(c: &Cluster, writer: impl Sized) {
    drop(writer);
    c.good("mount -o remount,size=2G disk");
}

fn reserve_mib(service: &str) -> u64 {
    fs::metadata(format!("disk/{service}/blixard.reserve")).unwrap().len() >> 20
}

fn until_full(user: &User, node: &str, text: &str) {
    until(text, || user.get(format!("/v1/nodes/{node}"))["full_disk"] == text);
}

fn only_removals(node: &str) -> String {
    format!("the disk of node {node} is full, so the cluster accepts only changes that free room")
}

fn restarts_leave_the_reserves_for_removals(c: &Cluster) {
    mount_disk(c, 1, "node agent");
    c.form(1);
    c.run("--name db img work");
    c.run("--name hog img work");
    let _writer = fill(c);
    // The first ones are accepted, because the node waits whether the disk stays full.
    until("restarts are refused", || {
        c.request("POST", "/v1/projects/default/vms/db:restart", b"")["message"] == only_removals("n1")
    });
    for service in ["node", "agent"] {
        c.kill(service, 1);
        c.start(service, 1);
    }
    c.until_serves(1);
    c.good("blixard rm -f hog");
    c.restart("node", 1);
    c.good("blixard rm -f db");
    assert_eq!(c.good("blixard ps -aq"), "");
    for service in ["node", "agent"] {
        assert!(reserve_mib(service) > 72, "the {service} has {} MiB left", reserve_mib(service));
    }
}

fn restarts_and_jobs_wait_for_room_and_say_so(c: &Cluster) {
    mount_disk(c, 1, "node");
    c.form(1);
    c.write("shop.yaml", "{name: shop, vms: {web: {image: img, command: work, memory: 64M, disk: 64M}}}");
    c.good("blixard apply -f shop.yaml; blixard volume create spare");
    c.run("--name db --restart always img work");
    c.good("blixard snapshot db before");
    c.good("blixard run -d --pull never --name pay --retries 1 --deadline 10m img work");
    c.until_phase("pay-1", "running");
    let (writer, reason) = (fill(c), only_removals("n1"));
    until_full(c, "n1", &reason);
    c.says("blixard node ls", &reason);
    c.fails("blixard restart db", &reason);
    c.fails("blixard restore --stop db before", &reason);
    assert_eq!(c.vm("db")["desired"], "running");
    c.fails("blixard network create other", &reason);
    c.fails("blixard run -d --pull never img work", "is full");
    c.fails("sed s/web/next/ shop.yaml >next.yaml; blixard apply -f next.yaml", "is full");
    c.good("blixard volume rm spare; blixard delete -f shop.yaml");

    c.kill_vmms(1);
    let run = || c.get("jobs/pay")["runs"][0].take();
    let are_held = || c.vm("db")["reason_code"] == "disk_full" && run()["reason"] == reason;
    until("both wait", are_held);
    c.says("blixard inspect db", &format!("its restart waits: {reason}"));
    c.says("blixard job ls pay", &format!("waiting: {reason}"));
    // The pause before a retry is 10 s.
    stays(11, "both wait", are_held);
    assert_eq!((c.vm("db")["start"].as_u64(), run()["attempts"].as_u64()), (Some(1), Some(1)));

    make_room(c, writer);
    c.until_phase("db", "running");
    until("the job is tried again", || run()["attempts"] == 2);
}

fn a_full_follower_holds_only_its_own_vms_until_its_reserve_is_low(c: &Cluster) {
    mount_disk(c, 3, "node agent");
    c.form(3);
    for name in ["db", "hog"] {
        c.run(format!("--name {name} --constraint node=n3 img work"));
    }
    let (writer, reason) = (fill(c), "the disk of node n3 is full");
    until_full(c, "n3", reason);
    c.fails("blixard restart db", reason);
    c.fails("blixard snapshot db before", reason);
    c.fails("blixard run -d --pull never --constraint node=n3 img work", "the disk of the node is full");
    c.run("--name web img work");
    assert_ne!(c.host_of("web"), 3);

    c.kill("node", 3);
    c.until("blixard network inspect meanwhile || blixard network create meanwhile");
    c.start("node", 3);
    c.until_formed(3);
    c.on(3).good("blixard network inspect meanwhile; blixard rm -f hog");

    c.good("truncate -s 16M disk/node/blixard.reserve");
    let mut number = 0;
    until("the cluster refuses", || {
        number += 1;
        c.quietly(format!("blixard volume create v{number}")).all.contains(&only_removals("n3"))
    });
    c.good("blixard rm -f web db");

    make_room(c, writer);
    until("there is room", || c.get("/v1/nodes/n3")["full_disk"].is_null());
    c.until("blixard run -d --pull never --constraint node=n3 img work");
}
