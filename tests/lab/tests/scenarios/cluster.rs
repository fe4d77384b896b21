//! Three hosts in normal operation, through a change of the leader, and through a drain.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use blixard_lab::{Cluster, Host, guest_kernel, until};
use serde_json::json;

use crate::moves::{boot_id, until_empty};
use crate::scenario::{Scenario, three_hosts};
use crate::workers;

pub const ALL: &[Scenario] = &[
    three_hosts!(vms_run_on_all_hosts_with_an_image_that_was_imported_on_one).importing(),
    three_hosts!(no_acknowledged_write_or_vm_is_lost_when_the_leader_is_killed_under_load),
    three_hosts!(vms_leave_a_drained_node_with_their_data),
];

fn vms_run_on_all_hosts_with_an_image_that_was_imported_on_one(cluster: &Cluster) {
    let ([first], vms) = (cluster.hosts(), ["one", "two", "three"]);
    for vm in vms {
        workers::run(first, vm, &["--anti-affinity", "apart:node:soft"]);
    }
    assert_eq!(BTreeSet::from(vms.map(|vm| cluster.place(vm).unwrap())).len(), 3, "one on each host");
    cluster.on_all(|host| {
        host.catch_up();
        assert_eq!(host.get("/v1/cluster")["voters"].as_array().map(Vec::len), Some(3));
        assert_eq!(host.blixard(&["node", "ls", "-q"]).good(), "rig0\nrig1\nrig2\n");
        host.blixard(&["cluster", "init", &format!("--address={}:7440", host.ip())]).refused(4, &["cluster"]);
        for vm in vms {
            assert_eq!(host.inspect(vm)["phase"], "running");
            assert_eq!(host.exec(vm, &["uname", "-nr"]), format!("{vm} {}\n", guest_kernel()));
            assert_eq!(host.blixard(&["logs", vm]).good(), "begun\n");
        }
    });
}

/// Creates API tokens until the receiver is dropped. Sends the name of each one that was acknowledged, and
/// when its request began.
fn write(host: Host, writer: usize, acknowledged: &mpsc::Sender<(String, Instant)>) {
    for number in 0.. {
        let (name, begun) = (format!("w-{writer}-{number}"), Instant::now());
        let answer =
            host.request("POST", "/v1/tokens", &json!({"name": name, "ttl_ms": 86_400_000}).to_string());
        if !matches!(answer, Ok((201, _))) {
            std::thread::sleep(Duration::from_millis(50));
        } else if acknowledged.send((name, begun)).is_err() {
            return;
        }
    }
}

fn no_acknowledged_write_or_vm_is_lost_when_the_leader_is_killed_under_load(cluster: &Cluster) {
    let [first, leader, last] = cluster.hosts();
    workers::run_movable(cluster, leader, "web");
    let life = cluster.life("web");
    cluster.make_leader(leader);
    let term = first.get("/v1/cluster")["term"].as_u64();

    let (sender, receiver) = mpsc::channel();
    for (writer, host) in [first, last, first, last].into_iter().enumerate() {
        let sender = sender.clone();
        std::thread::spawn(move || write(host, writer, &sender));
    }
    let mut acknowledged = Vec::new();
    let mut until_forty_more = || {
        let now = Instant::now();
        until("forty more writes succeed", || {
            acknowledged.extend(receiver.try_iter());
            acknowledged.iter().filter(|(_, begun)| *begun > now).count() >= 40
        });
    };
    until_forty_more();
    leader.sh("systemctl kill -s KILL blixard-node").good();
    until_forty_more();
    drop(receiver);

    assert!(first.get("/v1/cluster")["term"].as_u64() > term, "there must have been an election");
    cluster.on_all(|host| {
        host.catch_up();
        let tokens = host.get("/v1/tokens").to_string();
        for (name, _) in &acknowledged {
            assert!(tokens.contains(&format!("{name:?}")), "{name} was acknowledged, but {host:?} lacks it");
        }
    });
    assert_eq!(cluster.life("web"), life);
}

fn vms_leave_a_drained_node_with_their_data(cluster: &Cluster) {
    let [first, drained, last] = cluster.hosts();
    first.blixard(&["volume", "create", "--size", "64M", "files"]).good();
    workers::only_on(cluster, drained, || {
        workers::run(first, "web", &["--on-node-loss", "wait"]);
        workers::run(first, "writer", &["-v", "files:/files"]);
        first.exec("writer", &["sh", "-c", "echo kept >/files/file; sync"]);
        first.blixard(&["stop", "writer"]).good();
        first.blixard(&["rm", "writer"]).good();
        for vm in ["shares", "reader"] {
            workers::run(first, vm, &["-v", "files:/files:ro"]);
        }
    });
    workers::run_movable(cluster, last, "other");
    first.exec("web", &["sh", "-c", "mkdir -p /files; echo kept | tee /own >/files/file"]);
    first.exec("shares", &["sh", "-c", "echo kept >/own"]);
    let (other, boots) = (cluster.life("other"), ["web", "shares"].map(|vm| boot_id(first, vm)));

    let plan = first.blixard(&["node", "drain", "--dry-run", &drained.name()]).good();
    assert!(plan.contains("live") && plan.contains("restart"), "{plan}");
    first.blixard(&["node", "drain", "--wait", &drained.name()]).good();
    assert_eq!(first.node(drained)["vms"], 0);
    until_empty(drained);
    for vm in ["web", "shares"] {
        workers::assert_runs_once(cluster, vm);
        assert_eq!(first.exec(vm, &["cat", "/own", "/files/file"]), "kept\nkept\n");
    }
    assert_eq!(boot_id(first, "web"), boots[0]);
    assert_ne!(boot_id(first, "shares"), boots[1], "two VMs that read one volume cannot move live");
    let log = first.blixard(&["logs", "shares"]).good();
    assert!(log.contains(workers::FAREWELL), "the workload must be asked to end:\n{log}");
    assert_eq!(cluster.life("other"), other);

    first.blixard(&["node", "uncordon", &drained.name()]).good();
    assert_eq!(first.node(drained)["draining"], false);
}
