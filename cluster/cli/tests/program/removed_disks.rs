//! What `apply` does with the disks of VMs from an older version, and in an older cluster.

use std::path::Path;
use std::sync::{Arc, Mutex};

use blixard_api::update::merge;
use serde_json::{Value, json};

use super::apply::{code_out_err_of, run};
use super::memory_node::Node;

#[test]
fn a_cluster_without_snapshots_removes_only_vms_without_signs_of_data() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    node.lock().unwrap().older_level = Some(11);
    node.lock().unwrap().known_images.push(json!({
        "name": "img", "digest": "sha256:1", "size_bytes": 1, "fs": "erofs", "created_at_ms": 1, "config": {},
    }));
    let web = "name: shop\nservices:\n  web: {image: img, scale: 3}\n";
    let with_data = format!("{web}  db: {{image: img, volumes: ['./rows:/rows']}}\n");
    assert_eq!(run(folder.path(), &format!("{with_data}  old: {{image: img}}"), &["apply"]).0, 0);
    node.lock().unwrap().take_changes();
    for (code, _, err) in [
        run(folder.path(), &with_data, &["delete"]),
        run(folder.path(), &with_data, &["delete", "--volumes"]),
        run(folder.path(), web, &["apply", "--prune"]),
        code_out_err_of(folder.path(), &["scale", "db=0"]),
    ] {
        assert!(code == 4 && err.contains("raise-level") && err.contains("of shop-db-1 may"), "{err}");
    }
    assert_eq!(node.lock().unwrap().take_changes(), [""; 0]);
    assert_eq!(node.lock().unwrap().take_graces(), [""; 0]);
    for (code, out, err) in [
        code_out_err_of(folder.path(), &["scale", "web=2"]),
        run(folder.path(), &with_data.replace("scale: 3", "labels: {a: b}"), &["apply", "--prune"]),
        run(folder.path(), web, &["delete"]),
    ] {
        assert!(code == 0 && !err.contains("old disk"), "{out}{err}");
    }
    assert_eq!(node.lock().unwrap().vms.iter().map(|vm| &vm["name"]).collect::<Vec<_>>(), ["shop-db-1"]);
}

const STATELESS: &str = "name: shop\nservices:\n  web: {image: img, scale: 3}\n";
const STATEFUL: &str = "  db: {image: img, scale: 2, volumes: ['/rows']}\n  \
                        log: {image: img, scale: 2, volumes: ['./missing:/log']}\n";

/// A node with both kinds of services, without the records of data that an older version did not make.
fn applied_by_an_older_version(folder: &Path) -> Arc<Mutex<Node>> {
    let node = Node::start(folder);
    assert_eq!(run(folder, &format!("{STATELESS}{STATEFUL}"), &["apply"]).0, 0);
    let mut state = node.lock().unwrap();
    state.known_images.push(json!({
        "name": "img", "digest": "sha256:1", "size_bytes": 1, "fs": "erofs", "created_at_ms": 1, "config": {},
    }));
    for vm in &mut state.vms {
        merge(vm, json!({ "spec": { "labels": { "blixard.data": null } } }));
    }
    let mut content: Value = serde_json::from_str(state.revisions[0]["content"].as_str().unwrap()).unwrap();
    merge(&mut content, json!({ "records_data": null }));
    for service in content["wanted"]["services"].as_array_mut().unwrap() {
        merge(service, json!({ "data_on_disk": null }));
    }
    state.revisions[0]["content"] = json!(content.to_string());
    drop(state);
    node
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
    // The revisions that `scale` stores also lack the record of data.
    for count in ["db=1", "log=1", "web=2"] {
        assert_eq!(scale(count), ["stays"], "{count}");
    }
    assert_eq!(scale("db=2"), [""; 0]);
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
    // `db` got its volume from an older version. `new` gets one after it was created.
    let plain = "name: shop\nservices:\n  db: {image: img, scale: 2}\n  new: {image: img}\n";
    for file in [plain, &plain.replace("img}", "img, volumes: [/rows]}"), plain] {
        assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    }
    assert_eq!(run(folder.path(), plain, &["delete"]).0, 0);
    assert_eq!(node.lock().unwrap().disks, ["stays"; 3]);
}

#[test]
fn an_older_cluster_removes_a_vm_only_after_a_snapshot_of_its_disk() {
    let folder = tempfile::tempdir().unwrap();
    let node = applied_by_an_older_version(folder.path());
    node.lock().unwrap().older_level = Some(17);
    let (code, out, err) = code_out_err_of(folder.path(), &["scale", "db=1"]);
    assert_eq!((code, out.as_str()), (0, "removed shop-db-2\n"), "{err}");
    assert!(err.contains("blixard restore --stop -p default shop-db-2 "), "{err}");
    assert_eq!(node.lock().unwrap().disks, ["saved while stopped", "deleted"]);

    node.lock().unwrap().refuses_volumes = Some("the quota is exceeded");
    let (code, _, err) = run(folder.path(), STATELESS, &["apply", "--prune"]);
    assert!(code == 4 && err.contains("quota") && err.contains("shop-db-1 was not removed"), "{err}");
    assert_eq!(node.lock().unwrap().vms.iter().filter(|vm| vm["desired"] == "running").count(), 6);

    node.lock().unwrap().refuses_volumes = Some("the VM has no data yet");
    let (code, _, err) = run(folder.path(), STATELESS, &["apply", "--prune"]);
    assert!(code == 4 && err.contains("has no node"), "{err}");
    node.lock().unwrap().vms.iter_mut().for_each(|vm| vm["node"] = json!("a"));
    assert_eq!(run(folder.path(), STATELESS, &["apply", "--prune"]).0, 0);
    assert_eq!(node.lock().unwrap().vms.len(), 3);
}

#[test]
fn a_failed_change_that_added_a_volume_leaves_the_label_for_data() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), STATELESS, &["apply"]).0, 0);
    let broken = STATELESS.replace("img", "'shop:broken', volumes: [/rows]");
    let (code, _, err) = run(folder.path(), &broken, &["apply"]);
    assert!(code == 1 && err.contains("earlier configuration again"), "{err}");
    assert_eq!(node.lock().unwrap().vms[0]["spec"]["labels"]["blixard.data"], "volume");
}
