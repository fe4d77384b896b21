//! Rollouts of applications that have data on storages.

use blixard_agent_api::KeptDisk;
use blixard_api::update::merge;
use serde_json::{Value, json};

use crate::common::{Node, id};
use crate::storages::{get, names, ok, stop, waits, with_storage};
use crate::volumes::kept_disk;

const ROLLOUT: &str = "P/applications/shop:rollout";

/// Applies a compose service `web` with these further fields. Returns the rollout when it has ended.
fn apply(node: &Node, more: Value) -> Value {
    let mut web = json!({"name": "web", "vms": ["web"], "fresh_root": true, "spec": {"image": "img"}});
    merge(&mut web, more);
    let application =
        json!({"name": "shop", "together": true, "services": [web], "volumes": [{"name": "data"}]});
    ok(node, &format!("POST {ROLLOUT}"), json!({"goal": "apply", "application": application}));
    node.until("it ends", || get(node, ROLLOUT)["ended_at_ms"].is_u64());
    get(node, ROLLOUT)
}

/// A health check that the simulated guest answers with this state.
fn checked(state: &str) -> Value {
    json!({"spec": {"health": {"command": [state]}}})
}

fn move_disk(node: &Node, storage: &str) {
    ok(node, "POST P/vms/web:move-disk", json!({"storage": storage}));
    node.until("it has moved", || get(node, "P/vms/web")["moving"].is_null());
}

#[test]
fn a_successor_stays_on_the_storage_and_a_rollback_brings_the_newest_disk_back() {
    for storages in [&["ceph"][..], &["ceph", "local"]] {
        let (node, agent) = with_storage();
        assert_eq!(apply(&node, checked("healthy"))["error"], Value::Null);
        let first = get(&node, "P/vms/web")["id"].as_str().unwrap().to_owned();
        stop(&node, "web");
        storages.iter().for_each(|storage| move_disk(&node, storage));
        // A real agent keeps the disk from before the first move.
        let (vm, project) = (first.parse().unwrap(), "default".into());
        agent.keep(KeptDisk { vm, project, ..kept_disk(100, 100) });
        node.until("it is listed", || node.get("/v1/volumes").text().contains(&id(100)));
        ok(&node, "POST P/vms/web:start", json!({}));
        let storage = get(&node, "P/vms/web?wait=healthy")["spec"]["storage"].clone();

        let failed = apply(&node, checked("unhealthy"));
        assert!(failed["error"].to_string().contains("earlier configuration again"), "{failed}");
        let back = get(&node, "P/vms/web?wait=healthy");
        assert!(back["id"] != first && back["spec"]["storage"] == storage, "{back}");
        assert_eq!(agent.attached(), []);
        node.until("the VM has a copy instead of the disk", || {
            !names(&node).contains(&format!("disk-{first}"))
        });
        if storage.is_null() {
            assert_eq!((agent.restored().len(), &json!(agent.restored())[0][1]), (1, &back["id"]));
        } else {
            node.until("the replaced disk is listed", || {
                names(&node).iter().any(|name| name.starts_with("web@replaced-"))
            });
        }
    }
}

#[test]
fn a_vm_waits_for_its_node_as_soon_as_it_can_write_to_its_local_disk() {
    let mounts = json!([{"volume": "data", "path": "/data", "storage": "ceph"}]);
    for fresh_root in [true, false] {
        let (node, _agent) = with_storage();
        let mut service = checked("healthy");
        let attachments = json!({"mounts": mounts, "read_only_root": true});
        merge(&mut service, json!({"fresh_root": fresh_root, "attachments": attachments}));
        assert_eq!(apply(&node, service.clone())["error"], Value::Null);
        let vm = get(&node, "P/vms/web");
        assert!(!waits(&vm) && vm["spec"]["placement"]["constraints"][0].is_null(), "{vm}");

        merge(&mut service, json!({"attachments": {"read_only_root": null}}));
        assert_eq!(apply(&node, service)["error"], Value::Null);
        assert!(waits(&get(&node, "P/vms/web")), "{fresh_root}");
    }
}
