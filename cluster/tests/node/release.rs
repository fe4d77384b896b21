//! A node can open everything that the last release has stored.
//!
//! `release.tar.gz` contains the state folder of a killed node of commit 4288c88, and `release.json` what its
//! API had returned. To create them for another release, run this test with the path of its `blixard-node` in
//! `BLIXARD_RELEASE_NODE`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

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

/// Lets the node of a release store objects of all kinds, kills it, and saves its files.
fn make(program: &Path) {
    let mut node = Node::alone();
    node.kill();
    std::fs::remove_dir_all(node.folder.path().join("state")).unwrap();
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
    run(Command::new("tar")
        .args(["--sort=name", "--exclude=*reserve", "-czf"])
        .arg(data("release.tar.gz"))
        .arg("-C")
        .arg(node.folder.path())
        .arg("state"));
}

/// A node that starts with what the release has stored.
pub fn restored() -> Node {
    let mut node = Node::alone();
    node.kill();
    std::fs::remove_dir_all(node.folder.path().join("state")).unwrap();
    run(Command::new("tar").arg("-xzf").arg(data("release.tar.gz")).arg("-C").arg(node.folder.path()));
    node.start();
    node
}

#[test]
fn data_of_the_last_release_can_be_opened() {
    if let Some(program) = std::env::var_os("BLIXARD_RELEASE_NODE") {
        make(Path::new(&program));
    }
    let node = restored();
    let said: Value = serde_json::from_slice(&std::fs::read(data("release.json")).unwrap()).unwrap();
    assert_eq!(said[VMS].as_array().unwrap().len(), 59);
    assert_eq!(stored(&node), said);
    // The node also continues to work.
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    assert_eq!(agent.wait_for_plan(|plan| plan.vms.len() == 59).map(|plan| plan.vms.len()), Some(59));
    node.create(100, "new");
    assert_eq!(node.get(&format!("{VMS}/new?wait=ready")).json()["phase"], "running");
}

#[test]
fn a_watch_interrupted_within_a_revision_misses_no_change() {
    let node = restored();
    let before = node.get(VMS).revision();
    // This changes all VMs that have run, in one revision.
    let raised = node.post("/v1/cluster:raise-level", &json!({}));
    assert_eq!(raised.status, 200, "{}", raised.text());
    let rest = |after: u64| {
        let mut watch = Watch::after(&node, after);
        let mut names = BTreeSet::new();
        loop {
            let event = watch.next();
            names.insert(event["change"]["vm"]["name"].as_str().unwrap().to_owned());
            if event["revision"] == raised.revision() {
                return names;
            }
        }
    };
    let whole = rest(before);
    assert!(whole.len() > 50, "{whole:?}");
    let first = Watch::after(&node, before).next();
    assert_eq!(rest(first["revision"].as_u64().unwrap()), whole);
}
