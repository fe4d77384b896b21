//! Storages through the API. The agents are simulated; `tests/data` has the same with real Ceph.

use blixard_agent_api::storage::StorageState;
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

use crate::changes::full;
use crate::common::port::{Port, token};
use crate::common::three::{founder_with_agent, join_token, joined};
use crate::common::{Answer, Node, create, id, tar};

const CEPH: &str = "/v1/storages/ceph";

fn ask(node: &Node, request: &str, body: &Value) -> Answer {
    let (method, path) = request.split_once(' ').unwrap();
    let body = if body.is_null() { String::new() } else { body.to_string() };
    node.ask(method, &full(path), &[], body.as_bytes())
}

#[track_caller]
pub fn ok(node: &Node, request: &str, body: Value) -> Value {
    let answer = ask(node, request, &body);
    assert!(answer.status < 300, "{request}: {} {}", answer.status, answer.text());
    answer.json()
}

#[track_caller]
pub fn get(node: &Node, path: &str) -> Value {
    ok(node, &format!("GET {path}"), Value::Null)
}

#[track_caller]
fn refused(node: &Node, request: &str, body: Value, status: u16, parts: &[&str]) {
    let answer = ask(node, request, &body);
    let text = answer.text();
    assert!(
        answer.status == status && parts.iter().all(|it| text.contains(it)),
        "{request}: {} {text}",
        answer.status
    );
}

pub fn with_storage() -> (Node, SimAgent) {
    let (node, agent) = founder_with_agent();
    ok(&node, "PUT /v1/storages/ceph", json!({"pool": "vms"}));
    (node, agent)
}

/// The request for a VM, with these further fields of its specification and these mounts.
fn vm(number: u128, name: &str, spec: Value, mounts: Value) -> Value {
    let mut body = create(number, name);
    blixard_api::update::merge(&mut body, json!({"spec": spec, "attachments": {"mounts": mounts}}));
    body
}

pub fn stop(node: &Node, name: &str) {
    get(node, &format!("P/vms/{name}?wait=ready"));
    ok(node, &format!("POST P/vms/{name}:stop"), json!({}));
    get(node, &format!("P/vms/{name}?wait=stopped"));
}

pub fn names(node: &Node) -> Vec<String> {
    let items = get(node, "P/volumes")["items"].as_array().unwrap().clone();
    items.iter().map(|volume| volume["name"].as_str().unwrap().to_owned()).collect()
}

pub fn waits(vm: &Value) -> bool {
    vm["spec"]["placement"]["on_node_loss"] == "wait"
}

#[test]
fn a_storage_is_added_only_if_a_node_can_use_it_and_the_others_say_why_they_cannot() {
    let (one, first) = founder_with_agent();
    let two = joined("two", &join_token(&one));
    let second = SimAgent::start(&two.agent_socket(), Manner::Prompt).unwrap();
    one.until("both have an agent", || one.get("/v1/nodes/two").json()["room"].is_object());
    first.set_pool("typo", StorageState::Unusable("there is no pool typo".into()));
    second.set_pool("typo", StorageState::Away("Ceph does not answer".into()));
    let reasons = ["not added", "one: there is no pool typo", "two: Ceph does not answer"];
    refused(&two, "PUT /v1/storages/ceph", json!({"pool": "typo"}), 409, &reasons);
    assert_eq!(get(&two, "/v1/storages")["items"], json!([]));

    second.set_pool("vms", StorageState::Unusable("the key is missing".into()));
    let added = ok(&two, "PUT /v1/storages/ceph", json!({"pool": "vms"}));
    assert_eq!(added["ceph"], json!({"cluster": "ceph", "user": "blixard", "pool": "vms"}));
    let nodes = json!([
        {"node": "one", "state": "ready"},
        {"node": "two", "state": "unusable", "reason": "the key is missing"},
    ]);
    assert_eq!((&added["state"], &added["nodes"]), (&json!("ready"), &nodes));
    assert_eq!(ok(&one, "PUT /v1/storages/ceph", json!({"pool": "vms"}))["nodes"], nodes);
    refused(&one, "PUT /v1/storages/ceph", json!({"pool": "other"}), 409, &["another pool"]);

    for (node, state, verdict) in [(&one, "ready", "ok"), (&two, "unusable", "warning")] {
        let line =
            format!(r#"blixard_storage_state{{node="{}",state="{state}",storage="ceph"}} 1"#, node.name());
        let metrics = node.get("/metrics").text();
        let is_set = |it: &&str| it.starts_with("blixard_storage_state") && it.ends_with(" 1");
        assert_eq!(metrics.lines().filter(is_set).collect::<Vec<_>>(), [line]);
        let findings = get(node, "/v1/doctor");
        let found = findings.as_array().unwrap().iter().find(|it| it["check"] == "storage ceph").unwrap();
        assert_eq!(found["state"], verdict);
    }
    for number in 1..4 {
        let made = ok(
            &two,
            "POST P/vms",
            vm(number, &format!("vm{number}"), json!({"storage": "ceph"}), Value::Null),
        );
        assert_eq!(made["node"], "one");
    }

    // A repeated request must not remove a storage that was there before.
    first.set_pool("vms", StorageState::Away("no quorum".into()));
    one.until("it is away", || get(&one, CEPH)["state"] == "away");
    refused(&one, "PUT /v1/storages/ceph", json!({"pool": "vms"}), 409, &["exists", "no quorum"]);
    refused(&one, "DELETE /v1/storages/ceph", Value::Null, 409, &["vm1"]);
}

#[test]
fn wrong_input_is_refused_with_its_cause_and_a_next_step() {
    let (node, _agent) = with_storage();
    for (name, body, part) in [
        ("local", json!({"pool": "a"}), "another name"),
        ("Fast", json!({"pool": "a"}), "lower-case"),
        ("a", json!({"pool": "--conf"}), "ceph osd pool ls"),
        ("a", json!({"pool": "a/b"}), "letters"),
        ("a", json!({"pool": "a", "user": "client.blixard"}), r#"use \"blixard\""#),
        ("a", json!({"pool": "a", "cluster": "/etc/ceph/ceph.conf"}), "cluster"),
    ] {
        refused(&node, &format!("PUT /v1/storages/{name}"), body, 422, &[part]);
    }
    let (typo, list) = (json!({"storage": "cehp"}), ["cehp", "blixard storage ls"]);
    let volume = |more: Value| {
        let mut body = json!({"id": id(1), "name": "data"});
        blixard_api::update::merge(&mut body, more);
        body
    };
    refused(&node, "POST P/vms", vm(1, "a", typo.clone(), Value::Null), 422, &list);
    let mounts = json!([{"volume": "data", "path": "/a", "storage": "cehp"}]);
    refused(&node, "POST P/vms", vm(1, "a", json!({}), mounts), 422, &list);
    refused(&node, "POST P/volumes", volume(typo.clone()), 404, &list);
    refused(&node, "PUT P/defaults/storage", typo, 404, &list);
    refused(
        &node,
        "POST P/volumes",
        volume(json!({"storage": "ceph", "shared": true})),
        422,
        &["--storage local"],
    );
    assert_eq!(names(&node), [""; 0]);

    ok(&node, "POST P/volumes", volume(json!({})));
    let mounts = json!([{"volume": "data", "path": "/a", "storage": "ceph"}]);
    refused(&node, "POST P/vms", vm(2, "a", json!({}), mounts), 409, &["volume move data --storage ceph"]);
    node.create(3, "web");
    let to_ceph = json!({"storage": "ceph"});
    refused(&node, "PATCH P/vms/web", json!({"spec": to_ceph}), 409, &["volume move vm:web --storage ceph"]);
    refused(&node, "POST P/vms/web:move-disk", to_ceph.clone(), 409, &["blixard stop web"]);
    refused(&node, "POST P/volumes/web:move", to_ceph, 404, &["vm:web"]);
    refused(&node, "POST P/volumes/data:cancel-move", Value::Null, 409, &["not being moved"]);
}

#[test]
fn defaults_apply_to_what_is_new_and_only_data_on_storages_lets_a_vm_restart_elsewhere() {
    let (node, _agent) = with_storage();
    let to = |name: &str| json!({"storage": name});
    let mount = |name: &str| json!([{"volume": name, "path": "/data"}]);
    let old = vm(1, "old", json!({}), Value::Null);
    ok(&node, "POST P/vms", old.clone());
    assert_eq!(ok(&node, "PUT /v1/cluster/defaults/storage", to("ceph"))["effective"], "ceph");
    assert_eq!(ok(&node, "POST P/vms", old)["spec"]["storage"], Value::Null, "a repetition is not new");

    let stored = json!([{"volume": "d", "path": "/data", "storage": "ceph"}]);
    let local = json!([{"volume": "e", "path": "/data", "storage": "local"}]);
    let (none, ceph) = (Value::Null, json!("ceph"));
    for (number, name, spec, mounts, disk, volume, must_wait) in [
        (2, "a", json!({}), mount("a"), &ceph, &ceph, false),
        (3, "b", to("local"), mount("b"), &none, &none, true),
        (4, "c", json!({"awaits_files": true}), mount("c"), &ceph, &ceph, false),
        (5, "d", to("local"), stored, &none, &ceph, true),
        (6, "e", json!({}), local, &ceph, &none, true),
    ] {
        let request = vm(number, name, spec, mounts.clone());
        let made = ok(&node, "POST P/vms", request.clone());
        assert_eq!((&made["spec"]["storage"], waits(&made)), (disk, must_wait), "{name}");
        assert_eq!(made["attachments"]["mounts"], mounts, "{name}");
        assert_eq!(get(&node, &format!("P/volumes/{name}"))["storage"], *volume, "{name}");
        assert_eq!(ok(&node, "POST P/vms", request)["id"], made["id"]);
    }
    let mut sealed = vm(7, "f", to("local"), json!([{"volume": "f", "path": "/data", "storage": "ceph"}]));
    sealed["attachments"]["read_only_root"] = json!(true);
    assert!(!waits(&ok(&node, "POST P/vms", sealed)), "its own disk can have no data");

    let mut job = create(8, "nightly");
    job["settings"] = json!({"schedule": "0 0 1 1 *"});
    assert_eq!(ok(&node, "POST P/jobs", job.clone())["spec"]["storage"], "ceph");
    let defaults = ok(&node, "PUT P/defaults/storage", to("local"));
    assert_eq!(defaults, json!({"cluster": "ceph", "project": "local"}));
    assert_eq!(ok(&node, "PUT P/jobs/nightly", job)["spec"]["storage"], "ceph");
    assert_eq!(ok(&node, "POST P/volumes", json!({"id": id(9), "name": "g"}))["storage"], none);
    let other = json!({"id": id(10), "name": "g", "size_mib": 16, "import": true});
    let other = ok(&node, "POST /v1/projects/other/volumes", other);
    assert_eq!((&other["storage"], &other["node"]), (&ceph, &json!("one")));
}

#[test]
fn a_disk_on_a_storage_is_changed_restored_and_kept_like_a_local_one() {
    let (node, agent) = with_storage();
    assert_eq!(node.ask("POST", "/v1/images?name=next", &[], &tar(&[("bin/app", b"2")])).status, 201);
    let disk = format!("disk-{}", id(1));
    let spec = json!({"storage": "ceph", "disk_mib": 64});
    let first = ok(&node, "POST P/vms", vm(1, "web", spec.clone(), Value::Null));
    get(&node, "P/vms/web?wait=ready");
    assert_eq!((names(&node), &first["attachments"]), (vec![], &Value::Null));
    assert_eq!(get(&node, "P/quota")["used"]["disk_mib"], 64);
    refused(&node, &format!("DELETE P/volumes/{disk}"), Value::Null, 404, &[]);
    let replacement = json!({"id": id(9), "name": disk, "replace": true});
    refused(&node, "POST P/volumes", replacement, 409, &["disk of the VM"]);
    let thief = vm(9, "other", json!({}), json!([{"volume": disk, "path": "/a", "read_only": true}]));
    refused(&node, "POST P/vms", thief, 409, &["web"]);
    refused(&node, "POST P/vms/web:fork", json!({"id": id(9)}), 409, &["blixard snapshot web"]);

    let snapshot = json!({"id": id(2), "name": "a", "copy_of": {"vm": "web"}, "snapshot": true});
    ok(&node, "POST P/volumes", snapshot);
    let taken = get(&node, "P/volumes/web@a?wait=exists");
    assert_eq!((&taken["copy_of"], &taken["storage"]), (&json!({"vm": "web"}), &json!("ceph")));
    assert_eq!(ask(&node, "POST P/volumes/web@a:export", &Value::Null).status, 200);

    let changed = ok(&node, "PATCH P/vms/web", json!({"spec": {"disk_mib": 128, "image": "next"}}));
    assert_eq!((&changed["attachments"], &changed["running"]["attachments"]), (&Value::Null, &Value::Null));
    agent.wait_for_plan(|plan| plan.volumes.iter().any(|it| it.size_bytes == 128 << 20)).unwrap();
    refused(&node, "PATCH P/vms/web", json!({"spec": {"storage": "local"}}), 409, &["volume move vm:web"]);
    refused(&node, "POST P/volumes/web@a:restore", json!({"vm": "web"}), 409, &["blixard stop web"]);
    ok(&node, "POST P/vms/web:restart", json!({}));
    stop(&node, "web");

    ok(&node, "POST P/volumes/web@a:restore", json!({"vm": "web"}));
    assert_eq!(get(&node, "P/vms/web")["image_digest"], first["image_digest"]);
    let copy = |it: &blixard_agent_api::NamedVolumePlan| it.size_bytes == 128 << 20 && it.exists;
    agent.wait_for_plan(|plan| plan.volumes.iter().filter(|it| copy(it)).count() == 2).unwrap();
    let [_, replaced] = names(&node).try_into().unwrap();
    assert!(replaced.starts_with("web@replaced-"), "{replaced}");
    ok(&node, &format!("POST P/volumes/{replaced}:restore"), json!({"vm": "web"}));
    assert_eq!(get(&node, "P/vms/web")["image_digest"], changed["image_digest"]);
    assert_eq!(ok(&node, "POST P/vms/web:start", json!({"rescue": true}))["rescue"], true);

    ok(&node, "POST P/vms", vm(3, "plain", spec, Value::Null));
    let before = names(&node);
    ok(&node, "DELETE P/vms/plain?force=true", Value::Null);
    ok(&node, "DELETE P/vms/web?force=true&keep_disk=stays", Value::Null);
    node.until("they are gone", || get(&node, "P/vms")["items"] == json!([]));
    assert_eq!(get(&node, &format!("P/volumes/{disk}"))["expires_at_ms"], Value::Null);
    assert_eq!(names(&node), [vec![disk], before].concat());
    assert_eq!(get(&node, "/v1/volumes")["items"], json!([]), "its host has nothing to keep");
}

#[test]
fn a_move_shows_its_problem_and_can_be_repeated_cancelled_and_finished() {
    let (node, agent) = with_storage();
    let to = |name: &str| json!({"storage": name});
    ok(&node, "POST P/vms", vm(1, "db", json!({}), json!([{"volume": "data", "path": "/data"}])));
    get(&node, "P/volumes/data?wait=exists");
    refused(&node, "POST P/volumes/data:move", to("ceph"), 409, &["cannot be moved", "blixard stop db"]);
    stop(&node, "db");

    let subjects = [("P/volumes/data", "move", "/storage"), ("P/vms/db", "move-disk", "/spec/storage")];
    for (path, verb, storage) in subjects {
        let begin = |name: &str| ok(&node, &format!("POST {path}:{verb}"), to(name));
        agent.set_copy_problem(Some("the pool is full"));
        let begun = begin("ceph")["moving"].clone();
        assert_eq!(begun["storage"], "ceph");
        node.until("the problem is shown", || get(&node, path)["moving"]["problem"] == "the pool is full");
        assert_eq!(begin("ceph")["moving"]["started_at_ms"], begun["started_at_ms"]);
        assert_eq!(names(&node), ["data"]);
        refused(&node, "POST P/vms/db:start", json!({}), 409, &["--cancel"]);
        let left = ok(&node, &format!("POST {path}:cancel-move"), Value::Null);
        assert_eq!((&left["moving"], left.pointer(storage)), (&Value::Null, None));

        agent.set_copy_problem(None);
        for target in ["ceph", "local", "ceph"] {
            begin(target);
            node.until("it has moved", || get(&node, path)["moving"].is_null());
            let again = begin(target);
            let expected = (target != "local").then(|| json!(target));
            assert_eq!(
                (&again["moving"], again.pointer(storage)),
                (&Value::Null, expected.as_ref()),
                "{path}"
            );
        }
    }
    let free = ok(&node, "PATCH P/vms/db", json!({"spec": {"placement": {"on_node_loss": "restart"}}}));
    assert!(!waits(&free) && free["volumes_on_storages"] == true, "{free}");
    ok(&node, "POST P/vms/db:start", json!({}));
    get(&node, "P/vms/db?wait=ready");
}

#[test]
fn users_of_a_project_see_only_names_and_states_and_reach_no_volume_of_another_project() {
    let (node, _agent) = with_storage();
    let volume = json!({"id": id(1), "name": "data", "storage": "ceph", "node": "one"});
    ok(&node, "POST P/volumes", volume);
    ok(&node, "POST P/vms", vm(2, "web", json!({"storage": "ceph"}), Value::Null));
    get(&node, "P/volumes/data?wait=exists");
    let (port, secret) = (Port::of(&node), token(&node, "a", &json!({"role": "admin", "projects": ["a"]})));
    let brief = json!({"name": "ceph", "state": "ready"});
    assert_eq!(port.ask(&secret, "GET", "/v1/storages", "").json()["items"], json!([brief]));
    assert_eq!(port.ask(&secret, "GET", CEPH, "").json(), brief);
    assert_eq!(get(&node, CEPH)["volumes"], 2);

    let copy = |source: Value| json!({"id": id(3), "name": "mine", "copy_of": source});
    for (path, body) in [
        (format!("volumes/{}:move", id(1)), json!({"storage": "local"})),
        (format!("vms/{}:move-disk", id(2)), json!({"storage": "local"})),
        ("volumes".to_owned(), copy(json!({"volume": id(1)}))),
        ("volumes".to_owned(), copy(json!({"volume": format!("disk-{}", id(2))}))),
        ("volumes".to_owned(), copy(json!({"vm": id(2)}))),
    ] {
        let answer = port.ask(&secret, "POST", &format!("/v1/projects/a/{path}"), &body.to_string());
        assert_eq!(answer.status, 404, "{path}: {}", answer.text());
    }
}
