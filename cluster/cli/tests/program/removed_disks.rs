//! What `apply` does with the disks of VMs from an older version.

use std::path::Path;
use std::sync::{Arc, Mutex};

use blixard_api::update::merge;
use serde_json::{Value, json};

use super::apply::{code_out_err_of, run};
use super::memory_node::Node;

const STATELESS: &str = "name: shop\nservices:\n  web: {image: img, scale: 3}\n";
/// Version 0.1.0 recorded neither their anonymous volumes nor their missing folders.
const STATEFUL: &str = "  db: {image: img, scale: 2}\n  log: {image: img, scale: 2}\n";

/// A node with both kinds of services, without the records of data that an older version did not make.
fn applied_by_an_older_version(folder: &Path) -> Arc<Mutex<Node>> {
    let node = Node::start(folder);
    assert_eq!(run(folder, &format!("{STATELESS}{STATEFUL}"), &["apply"]).0, 0);
    let mut state = node.lock().unwrap();
    state.known_images.push(json!({
        "name": "img", "digest": "sha256:1", "size_bytes": 1, "fs": "erofs", "created_at_ms": 1, "config": {},
    }));
    for vm in &mut state.vms {
        merge(vm, json!({ "spec": { "labels": { "blixard.data": null, "blixard.data-apart": null } } }));
    }
    let mut content: Value = serde_json::from_str(state.revisions[0]["content"].as_str().unwrap()).unwrap();
    merge(&mut content, json!({ "records_data": null }));
    for service in content["wanted"]["services"].as_array_mut().unwrap() {
        merge(service, json!({ "data_on_disk": null, "fresh_root": null }));
    }
    state.revisions[0]["content"] = json!(content.to_string());
    drop(state);
    node
}

/// Gives the node a release before its only one. It has no quota, and these numbers of replicas.
fn add_earlier_release(node: &mut Node, counts: [(&str, usize); 3]) {
    let mut earlier: Value = serde_json::from_str(node.revisions[0]["content"].as_str().unwrap()).unwrap();
    let mut newest = earlier.clone();
    newest["wanted"]["quota"] = json!({ "vms": 99 });
    for service in earlier["wanted"]["services"].as_array_mut().unwrap() {
        let (_, count) = counts.iter().find(|(name, _)| service["name"] == *name).unwrap();
        service["vms"].as_array_mut().unwrap().truncate(*count);
    }
    let revision = |content: Value| json!({ "at_ms": 1, "complete": true, "content": content.to_string() });
    node.revisions = vec![revision(newest), revision(earlier)];
}

#[test]
fn disks_stay_if_an_older_version_did_not_record_whether_they_have_data() {
    let folder = tempfile::tempdir().unwrap();
    let node = applied_by_an_older_version(folder.path());
    let disks = |(code, out, err): (i32, String, String)| {
        assert_eq!(code, 0, "{out}{err}");
        std::mem::take(&mut node.lock().unwrap().disks)
    };
    let scale = |count| disks(code_out_err_of(folder.path(), &["scale", count]));
    for count in ["db=1", "log=1", "web=2"] {
        assert_eq!(scale(count), ["stays"], "{count}");
    }
    assert_eq!(scale("db=2"), [""; 0]);
    add_earlier_release(&mut node.lock().unwrap(), [("db", 1), ("log", 1), ("web", 2)]);
    assert_eq!(disks(code_out_err_of(folder.path(), &["apply", "--rollback=shop"])), ["stays"]);
    assert_eq!(disks(run(folder.path(), STATELESS, &["apply"])), [""; 0]);
    // Only the third replica is new.
    assert_eq!([scale("web=2"), scale("web=1")], [["deleted"], ["stays"]]);
    let all = run(folder.path(), STATELESS, &["delete", "--volumes", "--prune"]);
    assert_eq!(disks(all), ["stays", "stays", "deleted"]);
}

#[test]
fn a_disk_stays_after_its_anonymous_volume_has_left_the_file() {
    let folder = tempfile::tempdir().unwrap();
    let node = applied_by_an_older_version(folder.path());
    let plain = "name: shop\nservices:\n  db: {image: img, scale: 2}\n";
    for file in [plain, &plain.replace("img}", "img, volumes: [/rows]}"), plain] {
        assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    }
    assert_eq!(run(folder.path(), plain, &["delete"]).0, 0);
    assert_eq!(node.lock().unwrap().disks, ["stays"; 2]);
}

#[test]
fn a_failed_change_that_added_a_volume_leaves_the_label_for_data() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    // A compose service would get a named volume, and have no data on its disk.
    let file = "name: shop\nvms: {web: {image: img, replicas: 3}}";
    assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    assert_eq!(node.lock().unwrap().vms[0]["spec"]["labels"]["blixard.data"].as_str(), Some("none"));
    let broken = file.replace("img", "'shop:broken', volumes: [/rows]");
    let (code, _, err) = run(folder.path(), &broken, &["apply"]);
    assert!(code == 1 && err.contains("earlier configuration again"), "{err}");
    assert_eq!(node.lock().unwrap().vms[0]["spec"]["labels"]["blixard.data"], "volume");
}
