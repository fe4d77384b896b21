//! `apply` and `compose` against a node that keeps its VMs in memory.

use std::path::Path;
use std::sync::{Arc, Mutex};

use blixard_api::update::merge;
use serde_json::{Value, json};

use super::*;

const FILE: &str = "name: shop\nvms:\n  app:\n    image: shop:1\n    replicas: 2\n    health: look\n    depends_on: {db: healthy}\n  \
                    db: {image: postgres}\n";

/// The VMs, and the first line of each request that changed something.
#[derive(Default)]
struct Node {
    vms: Vec<Value>,
    changes: Vec<String>,
    requests: usize,
    /// Another user changes each VM just before an update.
    is_busy: bool,
    /// Another user gives a VM more memory while it does not work.
    meddles: bool,
    /// The cluster cannot keep the disks of removed VMs.
    is_older: bool,
    /// What was applied, the newest first.
    revisions: Vec<Value>,
    volumes: Vec<Value>,
    known_images: Vec<Value>,
    /// VMs of others are in the networks.
    has_busy_networks: bool,
    /// Nodes of the cluster. New VMs without a constraint go to each in turn.
    hosts: Vec<&'static str>,
    /// Each VM that was stopped or restarted, with the milliseconds that it got to shut down.
    graces: Vec<String>,
    /// What each removal of a VM did with its disk.
    disks: Vec<String>,
}

impl Node {
    fn start(folder: &Path) -> Arc<Mutex<Self>> {
        let node = Arc::new(Mutex::new(Self::default()));
        let listener = UnixListener::bind(folder.join("node.sock")).unwrap();
        let state = node.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let request = read_request(&mut stream);
                let (status, body) = state.lock().unwrap().answer(&request);
                let _ = stream.write_all(answer(status, &body.to_string()).as_bytes());
            }
        });
        node
    }

    fn answer(&mut self, request: &str) -> (&'static str, Value) {
        self.requests += 1;
        let mut words = request.split_whitespace();
        let (method, path) = (words.next().unwrap(), words.next().unwrap());
        let body = request.split_once("\r\n\r\n").map(|(_, body)| body).unwrap_or_default();
        let body: Value = serde_json::from_str(body).unwrap_or_default();
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        if path.starts_with("/v1/projects/default/applications/") {
            if method == "PUT" {
                self.revisions
                    .retain(|known| known["complete"] == true && known["content"] != body["content"]);
                let revision =
                    json!({ "at_ms": 1, "complete": body["complete"], "content": body["content"] });
                self.revisions.insert(0, revision);
            }
            return ("200 OK", json!({ "name": "x", "revisions": self.revisions }));
        }
        if path == "/v1/version" {
            let level = if self.is_older { 17 } else { 18 };
            return ("200 OK", json!({ "version": "1", "node": "a", "feature_level": level }));
        }
        if self.is_older && (path.ends_with("vms:check") || query.contains("keep_disk")) {
            let body = json!({ "error": "invalid", "message": "unknown", "request_id": "r" });
            return ("400 Bad Request", body);
        }
        if path == "/v1/images" && method == "GET" {
            return ("200 OK", json!({ "items": self.known_images, "revision": 1 }));
        }
        if path.ends_with("vms:check") {
            return ("200 OK", json!({}));
        }
        if path == "/v1/nodes" {
            let view = |name: &&str| {
                json!({
                    "name": name, "id": 1, "role": "voter", "labels": {}, "cordoned": false, "version": "1",
                    "feature_level": 13, "vms": 0,
                })
            };
            let items: Vec<Value> = self.hosts.iter().map(view).collect();
            return ("200 OK", json!({ "items": items, "revision": 1 }));
        }
        if path == "/v1/images" && method == "POST" {
            let view = json!({
                "name": "shop-web", "digest": "sha256:1", "size_bytes": 1, "fs": "erofs", "created_at_ms": 1,
                "config": {},
            });
            return ("201 Created", view);
        }
        if path == "/v1/projects/default/networks" && method == "POST" {
            let view = json!({
                "name": body["name"], "project": "default", "subnets": [], "gateways": [], "mtu": 1500, "vms": 0,
            });
            return ("201 Created", view);
        }
        if let Some(name) = path.strip_prefix("/v1/projects/default/volumes") {
            if method == "POST" {
                let mut volume = body;
                merge(&mut volume, json!({ "project": "default", "generation": 1 }));
                merge(&mut volume, json!({ "created_at_ms": 1, "exists": false }));
                self.volumes.push(volume.clone());
                return ("201 Created", volume);
            }
            let at = self.volumes.iter().position(|volume| volume["name"] == name.trim_start_matches('/'));
            if let ("DELETE", Some(at)) = (method, at) {
                return ("200 OK", self.volumes.remove(at));
            }
            return ("200 OK", json!({ "items": self.volumes, "revision": 1 }));
        }
        if path.starts_with("/v1/projects/default/networks/") && self.has_busy_networks {
            let body = json!({ "error": "in_use", "message": "VMs are in the network", "request_id": "r" });
            return ("409 Conflict", body);
        }
        let name = path.strip_prefix("/v1/projects/default/vms").map(|rest| rest.trim_start_matches('/'));
        let Some(name) = name else { return ("200 OK", json!({ "items": [], "revision": 1 })) };
        let in_query = query.split('&').find_map(|part| part.strip_prefix("grace_ms=")?.parse().ok());
        if let Some(ms) = body["grace_ms"].as_u64().or(in_query) {
            let vm = self.called(name.split(':').next().unwrap()).unwrap_or_default();
            self.graces.push(format!("{vm} {ms}"));
        }
        if let Some(name) = name.strip_suffix(":restart") {
            return ("200 OK", self.vms.iter().find(|vm| vm["name"] == name).unwrap().clone());
        }
        if let Some(name) = name.strip_suffix(":stop") {
            let Some(vm) = self.vms.iter_mut().find(|vm| vm["id"] == name || vm["name"] == name) else {
                return (
                    "404 Not Found",
                    json!({ "error": "not_found", "message": "gone", "request_id": "r" }),
                );
            };
            merge(vm, json!({ "desired": "stopped", "phase": "stopped" }));
            return ("200 OK", vm.clone());
        }
        if let Some(id) = name.strip_suffix(":start") {
            let vm = self.vms.iter_mut().find(|vm| vm["id"] == id).unwrap();
            merge(vm, json!({ "desired": "running", "phase": "running" }));
            return ("200 OK", vm.clone());
        }
        if method == "DELETE" {
            let keep = query.split('&').find_map(|part| part.strip_prefix("keep_disk="));
            self.disks.push(keep.unwrap_or("deleted").to_owned());
        }
        if method != "GET" && !query.contains("dry_run") {
            self.changes
                .push(format!("{method} {}", self.called(name).unwrap_or_else(|| body["name"].to_string())));
        }
        if name.is_empty() && method == "GET" {
            let label = query.split('&').find_map(|part| part.strip_prefix("label=")?.split_once("%3D"));
            let has = |vm: &&Value| label.is_none_or(|(key, value)| vm["spec"]["labels"][key] == value);
            let items: Vec<&Value> = self.vms.iter().filter(has).collect();
            return ("200 OK", json!({ "items": items, "revision": 1 }));
        }
        if method == "POST" {
            let attachments = body.get("attachments").cloned().unwrap_or(json!({}));
            let next = self.hosts.iter().copied().cycle().nth(self.vms.len());
            let node = body["spec"]["placement"]["constraints"][0]["value"].as_str().or(next);
            let mut spec = body["spec"].clone();
            if attachments["mounts"].get(0).is_some() {
                merge(&mut spec, json!({ "placement": { "on_node_loss": "wait" } }));
            }
            self.vms.push(json!({
                "id": body["id"], "name": body["name"], "project": "default", "spec": spec,
                "attachments": attachments, "generation": 1, "created_at_ms": 1, "desired": "running",
                "phase": "running", "epoch": 1, "start": 1, "image_digest": "sha256:1",
                "health": { "state": "healthy" }, "node": node,
            }));
            return ("201 Created", self.vms.last().unwrap().clone());
        }
        let Some(at) = self.vms.iter().position(|vm| vm["id"] == name || vm["name"] == name) else {
            return ("404 Not Found", json!({ "error": "not_found", "message": "gone", "request_id": "r" }));
        };
        match method {
            "PATCH" if query.contains("dry_run") => {
                return ("200 OK", json!({ "changed": ["spec.image"], "next_start": ["spec.image"] }));
            }
            "PATCH" if self.is_busy => {
                let body = json!({ "error": "conflict", "message": "another generation", "request_id": "r" });
                return ("409 Conflict", body);
            }
            "PATCH" => {
                merge(&mut self.vms[at], body);
                let healthy = self.vms[at]["spec"]["image"] != "shop:broken";
                let state = if healthy { "healthy" } else { "unhealthy" };
                self.vms[at]["health"] = json!({ "state": state, "output": "no answer" });
            }
            "DELETE" => return ("200 OK", self.vms.remove(at)),
            "GET" if self.meddles && self.vms[at]["spec"]["image"] == "shop:broken" => {
                self.vms[at]["spec"]["memory_mib"] = json!(999);
            }
            _ => {}
        }
        ("200 OK", self.vms[at].clone())
    }

    fn called(&self, name: &str) -> Option<String> {
        let found = self.vms.iter().find(|vm| vm["id"] == name || vm["name"] == name)?;
        Some(found["name"].as_str()?.to_owned())
    }

    fn take_changes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.changes)
    }

    fn take_graces(&mut self) -> Vec<String> {
        self.graces.sort();
        std::mem::take(&mut self.graces)
    }

    fn places(&self) -> Vec<&str> {
        self.vms.iter().map(|vm| vm["node"].as_str().unwrap()).collect()
    }

    fn images(&self) -> Vec<&str> {
        self.vms.iter().map(|vm| vm["spec"]["image"].as_str().unwrap()).collect()
    }
}

fn run(folder: &Path, file: &str, words: &[&str]) -> (i32, String, String) {
    let path = folder.join("shop.yaml");
    std::fs::write(&path, file).unwrap();
    let words: Vec<&str> = words.iter().copied().chain(["-f", path.to_str().unwrap()]).collect();
    code_out_err(&blixard(folder, &words))
}

fn code_out_err_of(folder: &Path, words: &[&str]) -> (i32, String, String) {
    code_out_err(&blixard(folder, words))
}

#[test]
fn an_application_is_created_in_order_and_applying_it_again_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["diff"]).0, 1);
    let (code, out, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, out.as_str()), (0, "created db\ncreated app-1\ncreated app-2\n"), "{err}");
    node.lock().unwrap().take_changes();
    let (code, out, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, out.as_str(), err.as_str()), (0, "", "shop is up to date.\n"));
    assert_eq!(run(folder.path(), FILE, &["diff"]), (0, String::new(), String::new()));
    assert_eq!(node.lock().unwrap().changes, [""; 0]);
    let (code, out, err) = run(folder.path(), FILE, &["delete"]);
    assert_eq!((code, out.lines().count()), (0, 3), "{err}");
    assert!(node.lock().unwrap().vms.is_empty());
}

#[test]
fn an_update_changes_one_vm_at_a_time_and_is_rolled_back_on_failure() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().take_changes();
    let (code, _, err) = run(folder.path(), &FILE.replace("shop:1", "shop:broken"), &["apply"]);
    assert_eq!(code, 1, "{err}");
    for part in ["\"app-1\"", "no answer", "earlier configuration again", "1 other VM was not changed"] {
        assert!(err.contains(part), "{part}: {err}");
    }
    assert_eq!(node.lock().unwrap().take_changes(), ["PATCH app-1", "PATCH app-1"]);
    assert_eq!(node.lock().unwrap().images(), ["postgres", "sha256:1", "shop:1"]);
    let (code, out, err) = run(folder.path(), &FILE.replace("shop:1", "shop:2"), &["apply"]);
    assert_eq!((code, out.as_str()), (0, "changed app-1\nchanged app-2\n"), "{err}");
    assert_eq!(node.lock().unwrap().images(), ["postgres", "shop:2", "shop:2"]);
}

#[test]
fn a_rollback_keeps_changes_made_by_others() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().meddles = true;
    let file = FILE.replace("shop:1", "shop:broken").replace("replicas: 2", "replicas: 2\n    vcpus: 4");
    let (code, _, err) = run(folder.path(), &file, &["apply"]);
    assert!(code == 1 && err.contains("earlier configuration again"), "{err}");
    let spec = node.lock().unwrap().vms[1]["spec"].clone();
    assert_eq!(
        (&spec["image"], &spec["vcpus"], &spec["memory_mib"]),
        (&json!("sha256:1"), &json!(1), &json!(999))
    );
}

#[test]
fn files_of_the_same_name_do_not_change_vms_of_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let apply = |person: &str, more: &[&str]| {
        let folder = folder.path().join(person);
        std::fs::create_dir_all(&folder).unwrap();
        run(&folder, &format!("vms: {{web: {{image: '{person}'}}}}"), &[["apply"].as_slice(), more].concat())
    };
    for person in ["alice", "bob"] {
        std::fs::create_dir_all(folder.path().join(person)).unwrap();
        std::os::unix::fs::symlink(
            folder.path().join("node.sock"),
            folder.path().join(person).join("node.sock"),
        )
        .unwrap();
    }
    assert_eq!(apply("alice", &[]).0, 0);
    node.lock().unwrap().take_changes();
    let (code, out, err) = apply("bob", &[]);
    assert_eq!((code, out.as_str()), (4, ""), "{err}");
    assert!(err.contains("web of the application \"alice-shop\"") && err.contains("--take-over"), "{err}");
    assert_eq!(apply("bob", &["--dry-run"]).0, 4);
    assert_eq!(node.lock().unwrap().take_changes(), [""; 0]);
    let (code, out, err) = apply("bob", &["--take-over"]);
    assert_eq!((code, out.as_str()), (0, "changed web\n"), "{err}");
    assert_eq!(node.lock().unwrap().vms[0]["spec"]["labels"]["blixard.app"], "bob-shop");
}

#[test]
fn a_rollback_restores_the_previous_revision_and_a_second_one_undoes_it() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let (code, _, err) = run(folder.path(), FILE, &["apply", "--rollback"]);
    assert!(code == 3 && err.contains("kept nothing"), "{err}");
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    assert_eq!(run(folder.path(), FILE, &["apply", "--rollback"]).0, 3, "there is nothing before");
    let newer = FILE.replace("shop:1", "shop:2").replace("replicas: 2", "replicas: 1");
    assert_eq!(run(folder.path(), &newer, &["apply"]).0, 0);
    // This one fails, so the revision before stays the one to go back to.
    let broken = newer.replace("shop:2", "shop:broken");
    assert_eq!(run(folder.path(), &broken, &["apply"]).0, 1);
    let (code, out, err) = run(folder.path(), &newer, &["apply", "--rollback", "--dry-run"]);
    assert!(code <= 1 && !out.contains("shop:1"), "{out}{err}");
    assert_eq!(run(folder.path(), &newer, &["apply"]).0, 0);
    let (code, out, err) = code_out_err_of(folder.path(), &["apply", "--rollback=shop"]);
    assert_eq!(code, 0, "{err}");
    assert!(out.contains("changed app-1") && out.contains("created app-2"), "{out}");
    assert_eq!(node.lock().unwrap().images(), ["postgres", "shop:1", "shop:1"]);
    assert_eq!(code_out_err_of(folder.path(), &["apply", "--rollback=shop"]).0, 0);
    assert_eq!(node.lock().unwrap().images(), ["postgres", "shop:2"]);
}

#[test]
fn scaling_a_service_does_not_change_other_vms() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().vms[1]["spec"]["memory_mib"] = json!(999);
    node.lock().unwrap().take_changes();
    let (code, out, err) = code_out_err_of(folder.path(), &["scale", "app=3"]);
    assert_eq!((code, out.as_str()), (0, "created app-3\n"), "{err}");
    let (code, out, err) = code_out_err_of(folder.path(), &["scale", "app=1"]);
    assert_eq!((code, out.lines().count()), (0, 2), "{err}");
    assert_eq!(node.lock().unwrap().vms[1]["spec"]["memory_mib"], 999);
    let (code, _, err) = code_out_err_of(folder.path(), &["scale", "db=2"]);
    assert!(code == 2 && err.contains("replicas"), "{err}");
}

#[test]
fn an_apply_that_changes_nothing_completes_what_was_interrupted() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().revisions[0]["complete"] = json!(false);
    let (code, _, err) = code_out_err_of(folder.path(), &["scale", "app=3"]);
    assert!(code == 3 && err.contains("blixard apply -f FILE"), "{err}");
    let (code, _, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, err.as_str()), (0, "shop is up to date.\n"));
    assert_eq!(code_out_err_of(folder.path(), &["scale", "app=3"]).0, 0);
}

#[test]
fn a_cluster_that_cannot_keep_disks_removes_only_vms_without_signs_of_data() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    node.lock().unwrap().is_older = true;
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
    assert_eq!(scale("web=1"), ["expires"; 2]);
    let all = run(folder.path(), STATELESS, &["delete", "--volumes", "--prune"]);
    assert_eq!(disks(all), ["stays", "stays", "deleted"]);
}

#[test]
fn a_rollback_keeps_the_disks_of_replicas_that_an_older_version_has_added() {
    let folder = tempfile::tempdir().unwrap();
    let node = applied_by_an_older_version(folder.path());
    let by_older_version = node.lock().unwrap().revisions[0].clone();
    assert_eq!(run(folder.path(), &format!("{STATELESS}{STATEFUL}"), &["apply"]).0, 0);
    for count in ["web=1", "web=3"] {
        assert_eq!(code_out_err_of(folder.path(), &["scale", count]).0, 0);
    }
    node.lock().unwrap().revisions[0] = by_older_version;
    node.lock().unwrap().disks.clear();
    assert_eq!(code_out_err_of(folder.path(), &["apply", "--rollback=shop"]).0, 0);
    assert_eq!(node.lock().unwrap().disks, ["stays"; 2]);
}

#[test]
fn a_cluster_that_cannot_keep_disks_stops_replicas_whose_data_is_unknown() {
    let folder = tempfile::tempdir().unwrap();
    let node = applied_by_an_older_version(folder.path());
    node.lock().unwrap().is_older = true;
    let scale = |count, expected: &str, running: usize| {
        let (code, out, err) = code_out_err_of(folder.path(), &["scale", count]);
        assert_eq!((code, out.as_str()), (0, expected), "{err}");
        assert_eq!(err.contains("stopped, not removed"), out.contains("stopped"), "{err}");
        assert_eq!(node.lock().unwrap().vms.iter().filter(|vm| vm["desired"] == "running").count(), running);
    };
    scale("db=1", "stopped shop-db-2\n", 6);
    scale("db=1", "stopped shop-db-2\n", 6);
    scale("log=1", "stopped shop-log-2\n", 5);
    scale("web=2", "stopped shop-web-3\n", 4);
    scale("db=2", "started shop-db-2\n", 5);
    let prune = || {
        let (code, _, err) = run(folder.path(), STATELESS, &["apply", "--prune"]);
        assert!(code == 4 && err.contains("shop-db-1") && err.contains("shop-log-2"), "{err}");
    };
    prune();
    assert_eq!(node.lock().unwrap().disks, [""; 0]);
    // The file shows which services have data. Their VMs still have no label.
    let file = format!("{STATELESS}{STATEFUL}").replace("scale: 3", "scale: 2");
    assert_eq!(run(folder.path(), &file, &["apply"]).0, 0);
    scale("web=1", "removed shop-web-2\n", 5);
    prune();
    assert_eq!(node.lock().unwrap().disks, ["deleted"; 2]);
}

#[test]
fn concurrent_changes_by_others_are_not_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().take_changes();
    node.lock().unwrap().is_busy = true;
    let (code, _, err) = run(folder.path(), &FILE.replace("shop:1", "shop:2"), &["apply"]);
    assert!(code != 0 && err.contains("another generation"), "{err}");
    assert_eq!(node.lock().unwrap().take_changes(), ["PATCH app-1"]);
}

#[test]
fn a_file_of_the_same_name_does_not_delete_the_vms_of_another() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    let other = "name: shop\nvms: {app: {image: shop, replicas: 2}}\n";
    let (code, _, err) = run(folder.path(), other, &["delete"]);
    assert!(code == 0 && err.contains("kept: db (--prune"), "{err}");
    assert_eq!(node.lock().unwrap().images(), ["postgres"]);
}

#[test]
fn deleting_an_application_keeps_volumes_that_it_did_not_create_and_networks_that_others_use() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let volume = |(name, labels): (&str, Value)| {
        json!({
            "id": "01KAJXG0RG0000000000000001", "project": "default", "name": name, "size_mib": 1, "generation": 1,
            "created_at_ms": 1, "exists": true, "labels": labels,
        })
    };
    let all = [
        ("own", json!({ "blixard.app": "shop" })),
        ("other", json!({ "blixard.app": "bank" })),
        ("plain", json!({})),
    ];
    node.lock().unwrap().volumes = all.map(volume).into();
    node.lock().unwrap().has_busy_networks = true;
    let file = "name: shop\nvms: {app: {image: shop}}\nvolumes: {own: , other: , plain: , missing: }\nnetworks: [back]\n";
    let (code, out, err) = run(folder.path(), file, &["delete", "--volumes"]);
    assert_eq!((code, out.as_str()), (0, "removed volume own\n"), "{err}");
    for part in ["\"bank\": the volume other", "no application: the volume plain", "the network back"] {
        assert!(err.contains(part), "{part}: {err}");
    }
    assert_eq!(node.lock().unwrap().volumes.len(), 2);
}

#[test]
fn a_volume_that_no_vm_mounts_is_created_once_and_belongs_to_the_application() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = "name: shop\nvolumes: {spare: 2G}\n";
    assert_eq!(run(folder.path(), file, &["diff"]), (1, "+ volume spare\n".into(), String::new()));
    let (code, out, err) = run(folder.path(), file, &["apply"]);
    assert_eq!((code, out.as_str()), (0, "created volume spare\n"), "{err}");
    assert_eq!(node.lock().unwrap().volumes[0]["size_mib"], 2048);
    assert_eq!(run(folder.path(), file, &["diff"]), (0, String::new(), String::new()));
    let (code, out, err) = run(folder.path(), file, &["delete", "--volumes"]);
    assert_eq!((code, out.as_str()), (0, "removed volume spare\n"), "{err}");
}

#[test]
fn a_vm_with_a_volume_does_not_differ_from_the_file_that_created_it() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = "name: shop\nvms: {db: {image: db, volumes: ['rows:/data']}}\nvolumes: {rows: 1G}\n";
    assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    assert_eq!(node.lock().unwrap().vms[0]["spec"]["placement"]["on_node_loss"], "wait");
    assert_eq!(run(folder.path(), file, &["diff"]), (0, String::new(), String::new()));
}

#[test]
fn a_hundred_vms_without_a_change_take_four_requests() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = "vms:\n  app: {image: shop, replicas: 100}\n";
    assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    node.lock().unwrap().requests = 0;
    assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    assert_eq!(node.lock().unwrap().requests, 4, "VMs, images, jobs, and what was applied");
}

#[test]
fn compose_builds_missing_images_with_docker_and_merges_the_override_file() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
    write("compose.yaml", "name: shop\nservices: {web: {build: .}, db: {image: postgres}}");
    write("compose.override.yaml", "services: {db: {cpus: 3}}");
    write("docker", "#!/bin/sh\necho \"$@\" >> log\n[ \"$1\" != save ] || echo archive\n");
    std::fs::set_permissions(folder.path().join("docker"), std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap_or_default());
    let compose = |words: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
        command
            .env("BLIXARD_HOST", folder.path().join("node.sock"))
            .env("PATH", &path)
            .arg("compose")
            .args(words);
        code_out_err(&command.current_dir(folder.path()).stdin(Stdio::null()).output().unwrap())
    };
    let (code, out, err) = compose(&["up", "-d", "web"]);
    assert_eq!((code, out.as_str()), (0, "created network shop\ncreated shop-web-1\n"), "{err}");
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(log.contains("--project-name shop build -- web") && log.ends_with("save -- shop-web\n"), "{log}");
    assert_eq!(node.lock().unwrap().images(), ["shop-web"]);
    assert_eq!(compose(&["up", "-d"]).0, 0);
    assert_eq!(node.lock().unwrap().vms[1]["spec"]["vcpus"], 3);
    let (code, out, err) = compose(&["stop", "db"]);
    assert_eq!((code, out.as_str()), (0, "shop-db-1\n"), "{err}");
}

#[test]
fn compose_finds_the_file_of_the_folder_and_runs_its_services() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = folder.path().join("compose.yaml");
    std::fs::write(&file, "name: shop\nservices:\n  web: {image: nginx, network_mode: none, colour: red}\n")
        .unwrap();
    let compose = |words: &[&str]| {
        let words: Vec<&str> =
            ["compose", "-f", file.to_str().unwrap()].iter().chain(words).copied().collect();
        code_out_err(&blixard(folder.path(), &words))
    };
    let (code, out, err) = compose(&["up", "-d"]);
    assert_eq!((code, out.as_str()), (0, "created shop-web-1\n"), "{err}");
    assert!(err.contains("line 3: services.web.colour is not known"), "{err}");
    let (code, out, _) = compose(&["config"]);
    assert!(code == 0 && out.contains("image: nginx"), "{out}");
    assert!(compose(&["ps"]).1.contains("shop-web-1"));
    assert_eq!(compose(&["down"]).0, 0);
    assert!(node.lock().unwrap().vms.is_empty());
}

#[test]
fn vms_that_depend_on_each_other_share_a_node_and_others_are_spread() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    node.lock().unwrap().hosts = vec!["a", "b"];
    let file = format!("{FILE}  other: {{image: other, replicas: 2}}\n");
    let (code, _, err) = run(folder.path(), &file, &["apply"]);
    assert!(code == 0 && !err.contains("Warning"), "{err}");
    assert_eq!(node.lock().unwrap().places(), ["a", "a", "a", "b", "a"]);
    assert_eq!(run(folder.path(), &file, &["diff"]), (0, String::new(), String::new()));
    assert_eq!(code_out_err_of(folder.path(), &["scale", "app=3"]).0, 0);
    assert_eq!(node.lock().unwrap().places()[5], "a");
}

#[test]
fn linked_vms_on_different_nodes_stay_there_with_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    node.lock().unwrap().hosts = vec!["a", "b"];
    let placed = FILE.replace("replicas: 2", "replicas: 2\n    constraints: [node=b]");
    assert_eq!(run(folder.path(), &placed, &["apply"]).0, 0);
    assert_eq!(node.lock().unwrap().places(), ["a", "b", "b"]);
    // Earlier versions spread such VMs without a constraint.
    for vm in &mut node.lock().unwrap().vms {
        merge(vm, json!({ "spec": { "placement": null } }));
    }
    assert_eq!(run(folder.path(), FILE, &["diff"]), (0, String::new(), String::new()));
    let (code, out, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, out.as_str()), (0, ""), "{err}");
    for part in ["db on a, app-1 on b", "published ports", "blixard rm -f app-1 app-2"] {
        assert!(err.contains(part), "{part}: {err}");
    }
}

#[test]
fn updates_and_removal_give_a_vm_its_stop_grace_period() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    let file = FILE.replace("postgres", "postgres, stop_grace_period: 1m30s");
    assert_eq!(run(folder.path(), &file, &["diff"]), (0, String::new(), String::new()));
    let (code, _, err) = run(folder.path(), &file.replace("postgres", "postgres:18"), &["apply"]);
    assert_eq!(code, 0, "{err}");
    assert_eq!(node.lock().unwrap().take_graces(), ["db 90000"]);
    assert_eq!(run(folder.path(), &file, &["delete"]).0, 0);
    assert_eq!(node.lock().unwrap().take_graces(), ["app-1 10000", "app-2 10000", "db 90000"]);
}

#[test]
fn compose_uses_the_stop_grace_period_unless_the_command_gives_a_time() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = folder.path().join("compose.yaml");
    let text = "name: shop\nservices: {db: {image: postgres, stop_grace_period: 2m}, web: {image: nginx}}";
    std::fs::write(&file, text).unwrap();
    let graces = |words: &[&str]| {
        let words = [["compose", "-f", file.to_str().unwrap()].as_slice(), words].concat();
        let (code, _, err) = code_out_err_of(folder.path(), &words);
        assert!(code == 0 && !err.contains("left out"), "{err}");
        node.lock().unwrap().take_graces()
    };
    assert_eq!(graces(&["up", "-d"]), [""; 0]);
    assert_eq!(graces(&["restart"]), ["shop-db-1 120000", "shop-web-1 10000"]);
    assert_eq!(graces(&["restart", "-t", "3", "db"]), ["shop-db-1 3000"]);
    assert_eq!(graces(&["stop", "db"]), ["shop-db-1 120000"]);
    assert_eq!(graces(&["down"]), ["shop-web-1 10000"]);
}
