//! A running VM moves to another host, and its disks stay on Ceph.

use std::path::Path;

use serde_json::Value;

use super::ceph::{Ceph, POOLS};
use super::{remove_all, until_moved};
use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[case!(0, a_writing_guest_moves_live_without_a_copy_and_still_fails_over).long()];

const DIGEST: &str = "blixard exec db digest /data 8 4";

/// Begins a move of `db`, and returns its path when it waits at the step.
fn hold_at(c: &Cluster, step: &str, from: u32, to: u32) -> String {
    c.good(format!("rm -f {from}/node/hold-move.reached; echo {step} >{from}/node/hold-move"));
    let id = c.json(format!("migrate -d db --to n{to}"))["id"].take();
    let path = format!("moves/{}?linearizable=true", id.as_str().unwrap());
    until(&format!("the move is at the step {step}"), || {
        let view = c.get(&path);
        assert_ne!(view["phase"], "failed", "{view}");
        Path::new(&format!("{from}/node/hold-move.reached")).exists()
    });
    path
}

fn end_of(c: &Cluster, path: &str) -> Value {
    until("the move has ended", || matches!(c.get(path)["phase"].as_str(), Some("done" | "failed")));
    c.get(path)
}

/// The keys of this kind, `claim` or `client`, in the metadata of all images.
fn keys(c: &Cluster, ceph: &Ceph<'_>, kind: &str) -> Vec<String> {
    let mut found = vec![];
    for image in ceph.images(POOLS[0]) {
        let listed = c.quietly(format!("rbd image-meta list --format json {}/{image}", POOLS[0]));
        let listed: Value = serde_json::from_str(&listed.out).unwrap();
        found.extend(listed.as_object().unwrap().keys().cloned());
    }
    found.retain(|key| key.split('/').nth(1) == Some(kind));
    found
}

/// Checks that `db` writes to both disks in its first start, and that only its host has the images.
#[track_caller]
fn goes_on(c: &Cluster, ceph: &Ceph<'_>, host: u32) {
    until("the other hosts have unmapped the images", || {
        (1..=3).all(|it| ceph.devices(it).len() == if it == host { 2 } else { 0 })
    });
    // A host blocklists only recorded clients, so nothing can be added to the blocklist after this.
    until("each image has one client", || keys(c, ceph, "client").len() == 2);
    assert_eq!(ceph.blocklist(), Vec::<String>::new());
    let count = || c.quietly("blixard exec db get /count").out.parse::<u64>().ok();
    until("the guest answers", || count().is_some());
    let before = count().map(|count| count + 20);
    until("the guest goes on", || count() > before);
    c.good("blixard exec db fill /data 20 1 a");
    c.has("db", "/file /lost", "cached\n-");
    assert_eq!((c.host_of("db"), c.vm("db")["start"].take()), (host, 1.into()));
}

fn a_writing_guest_moves_live_without_a_copy_and_still_fails_over(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 3) else { return };
    c.good("blixard node cordon n1 n3");
    c.run("--name db --storage fast -v data:/data img writer");
    c.good("blixard node uncordon n1 n3; blixard exec db put /file cached");
    let first_claims = keys(c, &ceph, "claim");

    // The source writes after the target has opened the images.
    let path = hold_at(c, "disks", 2, 3);
    assert_eq!((ceph.devices(2).len(), ceph.devices(3).len()), (2, 2));
    let digest = c.good("blixard exec db fill /data 8 4 a + digest /data 8 4");
    c.good("rm 2/node/hold-move");
    let moved = end_of(c, &path);
    assert_eq!([&moved["phase"], &moved["method"]], ["done", "live"], "{moved}");
    assert!(moved["pause_us"].is_u64(), "{moved}");
    let progress = &moved["progress"];
    assert!(progress["disk_bytes"].as_u64().unwrap() < 1 << 20, "more than logs were copied: {progress}");
    until("n3 has replaced the claims of n2", || {
        keys(c, &ceph, "claim").iter().all(|claim| !first_claims.contains(claim))
    });
    goes_on(c, &ceph, 3);
    assert_eq!(c.good(DIGEST), digest);

    let claims = keys(c, &ceph, "claim");
    for step in ["paused", "loaded"] {
        let path = hold_at(c, step, 3, 2);
        assert_eq!(ceph.devices(2).len(), 2);
        if step == "paused" {
            c.kill_vmms(2);
        } else {
            c.good("blixard migrate --cancel db");
        }
        assert_eq!(end_of(c, &path)["phase"], "failed");
        c.good("rm 3/node/hold-move");
        goes_on(c, &ceph, 3);
        assert_eq!(keys(c, &ceph, "claim"), claims);
    }

    let digest = c.good("blixard exec db fill /data 8 4 b + digest /data 8 4");
    c.good("blixard exec db put /a own + put /data/a rows + sync + put /data/a unflushed");
    c.power_off(&[3]);
    until_moved(c, "db", 3);
    // The writer continues at the flushed count, and notes in `/lost` if the disk lacks that write.
    c.has("db", "/file /a /data/a", "cached\nown\nrows");
    assert_eq!(c.good(DIGEST), digest);
    c.has("db", "/lost", "-");
    assert_eq!(ceph.blocklist().len(), 2, "the clients that n3 got by the move are fenced");
    c.boot(&[3]);
    remove_all(c);
    ceph.until_unused();
}
