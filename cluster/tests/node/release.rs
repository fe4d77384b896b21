//! A node can open everything that a release has stored.
//!
//! `release.tar.gz` contains the state folder of a killed node of commit 4288c88, and `release.json` what its
//! API had returned. `release-cluster.tar.gz` contains the folder of such a node after `cluster init`, and a
//! token. Its keys belong to no real cluster. To create these files for another release, run these tests with
//! the path of its `blixard-node` in `BLIXARD_RELEASE_NODE`.

#[path = "../../../tests/release/answers.rs"]
mod answers;
mod dc91829f;
mod dfaad5a1;
mod recorded;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_api::placement::{OnNodeLoss, Placement};
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

use crate::common::port::Port;
use crate::common::three::free_address;
use crate::common::{Node, VMS, create};
use crate::streams::Watch;

/// The compared fields by API path: those that are stored, not those that show the current situation.
const STORED: [(&str, &[&str]); 4] = [
    (
        VMS,
        &[
            "id",
            "name",
            "spec",
            "desired",
            "generation",
            "created_at_ms",
            "epoch",
            "start",
            "image_digest",
            "addresses",
        ],
    ),
    ("/v1/images", &["name", "digest", "size_bytes", "config"]),
    ("/v1/kernels", &["name", "release"]),
    ("/v1/quotas", &["project", "quota"]),
];

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/node").join(name)
}

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

fn stored(node: &Node) -> Value {
    let fields = |item: &Value, names: &[&str]| -> BTreeMap<String, Value> {
        names.iter().map(|name| ((*name).to_owned(), item[*name].clone())).collect()
    };
    let of = |(path, names): (&str, &[&str])| {
        let answer = node.get(path);
        assert_eq!(answer.status, 200, "{path}: {}", answer.text());
        let items: Vec<_> =
            answer.json()["items"].as_array().unwrap().iter().map(|item| fields(item, names)).collect();
        (path.to_owned(), json!(items))
    };
    STORED.into_iter().map(of).collect::<serde_json::Map<_, _>>().into()
}

/// A node that does not run and has no state folder.
fn empty(name: &str) -> Node {
    let mut node = Node::named(name, &[], &[]);
    node.kill();
    std::fs::remove_dir_all(node.folder.path().join("state")).unwrap();
    node
}

/// Saves these files of the node's folder in an archive.
fn pack(node: &Node, archive: &str, files: &[&str]) {
    run(Command::new("tar")
        .args(["--sort=name", "--numeric-owner", "--exclude=*reserve", "-czf"])
        .arg(data(archive))
        .arg("-C")
        .arg(node.folder.path())
        .args(files));
}

/// A node that does not run yet, with the files of an archive.
pub fn unpacked(archive: &str) -> Node {
    unpacked_as("one", archive)
}

fn unpacked_as(name: &str, archive: &str) -> Node {
    let node = empty(name);
    run(Command::new("tar").arg("-xzf").arg(data(archive)).arg("-C").arg(node.folder.path()));
    node
}

/// Lets the node of a release store objects of all kinds, kills it, and saves its files.
fn make(program: &Path) {
    let mut node = empty("one");
    node.install(program);
    node.start();
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.add_content();
    node.until("its room is known", || node.get("/v1/nodes/one").json()["room"].is_object());
    for number in 1..=60 {
        let mut vm = create(number, &format!("vm-{number}"));
        vm["spec"]["labels"] = json!({"number": number.to_string()});
        assert_eq!(node.post(VMS, &vm).status, 201);
    }
    for name in ["vm-1", "vm-2"] {
        assert_eq!(node.post(&format!("{VMS}/{name}:stop"), &json!({})).status, 200);
    }
    assert_eq!(node.get(&format!("{VMS}/vm-2?wait=stopped")).status, 200);
    assert_eq!(node.post(&format!("{VMS}/vm-2:start"), &json!({})).status, 200);
    assert_eq!(node.delete(&format!("{VMS}/vm-3?force=true")).status, 202);
    assert_eq!(node.get(&format!("{VMS}/vm-3?wait=gone")).status, 404);
    let quota = node.ask("PUT", "/v1/projects/default/quota", &[], br#"{"vms": 100}"#);
    assert_eq!(quota.status, 200, "{}", quota.text());
    let said = serde_json::to_vec_pretty(&stored(&node)).unwrap();
    node.kill();
    drop(agent);
    std::fs::write(data("release.json"), said).unwrap();
    pack(&node, "release.tar.gz", &["state"]);
}

/// Lets the node of a release create a cluster and a token, kills it, and saves its files with the token.
fn make_cluster(program: &Path) {
    let mut node = empty("one");
    node.install(program);
    node.start();
    // The test uses 127.0.0.1, so the node always announces a new address there.
    let address = SocketAddr::from(([127, 0, 0, 2], free_address().port())).to_string();
    assert_eq!(node.post("/v1/cluster:init", &json!({"address": address})).status, 200);
    node.until("it has restarted its parts", || node.logged("ready").len() > 1);
    node.until("its address is known", || node.get("/v1/nodes/one").json()["address"] == *address);
    let made = node.post("/v1/tokens", &json!({"name": "old", "allow_unlimited": true}));
    assert_eq!(made.status, 201, "{}", made.text());
    node.kill();
    std::fs::write(node.folder.path().join("token"), made.json()["token"].as_str().unwrap()).unwrap();
    pack(&node, "release-cluster.tar.gz", &["state", "token"]);
}

/// A node that starts with what the release has stored.
pub fn restored() -> Node {
    let mut node = unpacked("release.tar.gz");
    node.start();
    node
}

#[test]
fn data_of_the_first_release_can_be_opened() {
    if let Some(program) = std::env::var_os("BLIXARD_RELEASE_NODE") {
        make(Path::new(&program));
    }
    let node = restored();
    let mut said: Value = serde_json::from_slice(&std::fs::read(data("release.json")).unwrap()).unwrap();
    assert_eq!(said[VMS].as_array().unwrap().len(), 59);
    // The conversion changes each VM once, so that it waits for a lost node.
    for vm in said[VMS].as_array_mut().unwrap() {
        vm["generation"] = (vm["generation"].as_u64().unwrap() + 1).into();
        assert!(vm["spec"]["placement"].is_null());
        let placement = Placement { on_node_loss: OnNodeLoss::Wait, ..Placement::default() };
        vm["spec"]["placement"] = json!(placement);
    }
    assert_eq!(stored(&node), said);
    // The node also continues to work.
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    assert_eq!(agent.wait_for_plan(|plan| plan.vms.len() == 59).map(|plan| plan.vms.len()), Some(59));
    node.create(100, "new");
    assert_eq!(node.get(&format!("{VMS}/new?wait=ready")).json()["phase"], "running");
    // The init in its kernel does not matter.
    let mut newer = create(101, "newer");
    newer["attachments"] = json!({"read_only_root": true});
    assert_eq!(node.post(VMS, &newer).status, 201);
}

#[test]
fn a_cluster_of_the_first_release_opens_and_its_tokens_keep_their_rights() {
    if let Some(program) = std::env::var_os("BLIXARD_RELEASE_NODE") {
        make_cluster(Path::new(&program));
    }
    let mut node = unpacked("release-cluster.tar.gz");
    let address = free_address();
    node.configure(&["--address", &address.to_string()]);
    node.start();
    // The stored certificate may have expired. The node renews it before it announces its address. The age
    // of the authority does not matter, because a client does not check the dates of what it trusts.
    node.until("its address is known", || node.get("/v1/nodes/one").json()["address"] == address.to_string());
    let mut port = Port::of(&node);
    port.address = address;
    node.add_content();
    node.tell();

    let token = std::fs::read_to_string(node.folder.path().join("token")).unwrap();
    let may = |method: &str, path: &str, body: Value, status: u16| {
        let answer = port.ask(&token, method, path, &body.to_string());
        assert_eq!(answer.status, status, "{method} {path}: {}", answer.text());
    };
    let has_all_rights = |number: u128, project: &str| {
        may("PUT", &format!("/v1/projects/{project}/quota"), json!({"vms": 5}), 200);
        may("POST", "/v1/join-tokens", json!({}), 201);
        may("POST", &format!("/v1/projects/{project}/vms"), create(number, "web"), 201);
    };
    has_all_rights(1, "team");
    assert_eq!(port.ask("", "GET", "/v1/tokens", "").status, 401, "the rights come from the token");
}

#[test]
fn a_watch_interrupted_within_a_revision_misses_no_change() {
    let node = restored();
    // The conversion has changed all VMs in one revision, which is the version of the cluster.
    let converted: u64 = node.get("/v1/cluster").header("etag").unwrap().trim_matches('"').parse().unwrap();
    let before = converted - 1;
    let rest = |after: u64| {
        let mut watch = Watch::after(&node, after);
        let mut names = BTreeSet::new();
        loop {
            let event = watch.next();
            names.insert(event["change"]["vm"]["name"].as_str().unwrap().to_owned());
            if event["revision"] == converted {
                return names;
            }
        }
    };
    let whole = rest(before);
    assert!(whole.len() > 50, "{whole:?}");
    let first = Watch::after(&node, before).next();
    assert_eq!(rest(first["revision"].as_u64().unwrap()), whole);
}
