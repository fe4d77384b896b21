//! Creates what `compose up` of version 0.1.0 has stored: VMs without mounts in one network, and a revision.

use serde_json::{Value, json};

use crate::harness::Cluster;

/// The entry of a revision for a service with one VM. `more` is a merge patch for it.
pub fn entry(service: &str, vm: &str, more: Value) -> Value {
    let spec = json!({
        "image": "img", "vcpus": 1, "memory_mib": 128, "disk_mib": 1024, "command": ["serve"], "env": {},
        "cmdline": "blixard.streams=recorded", "labels": {}, "health": {"command": ["/bin/sh", "-c", "check"]},
        "restart": {"when": "on_failure", "backoff_ms": 1000, "backoff_max_ms": 300_000, "limit": 0},
    });
    let mut entry =
        json!({"name": service, "vms": [vm], "spec": spec, "attachments": {"aliases": [service]}});
    if let Some(series) = vm.strip_suffix('1') {
        entry["series"] = json!(series);
    }
    merge(&mut entry, more);
    entry
}

pub fn up(c: &Cluster, app: &str, mut entries: Vec<Value>) {
    c.good(format!("blixard network create --ipv6-names {app}"));
    for (number, entry) in (1..).zip(&mut entries) {
        entry["spec"]["network"] = json!(app);
        let (name, mut spec) = (entry["vms"][0].as_str().unwrap(), entry["spec"].clone());
        let data = entry["data_on_disk"].as_str().unwrap_or("none");
        let labels = json!({"blixard.app": app, "blixard.service": entry["name"], "blixard.data": data});
        merge(&mut spec, json!({ "labels": labels }));
        let id = format!("01KAJXG0RG{number:016}");
        let body = json!({"id": id, "name": name, "spec": spec, "attachments": entry["attachments"]});
        assert_eq!(c.request("POST", "/v1/projects/default/vms", body.to_string().as_bytes())["name"], name);
        c.until_phase(name, "running");
    }
    let wanted = json!({"name": app, "services": entries, "networks": [{"name": app}]});
    let content =
        json!({"together": true, "inactive": [], "digests": {}, "records_data": true, "wanted": wanted});
    let revision = json!({"complete": true, "content": content.to_string()}).to_string();
    let path = format!("/v1/projects/default/applications/{app}");
    assert_eq!(c.request("PUT", &path, revision.as_bytes()), json!({}));
}

fn merge(target: &mut Value, patch: Value) {
    let Value::Object(members) = patch else { return *target = patch };
    for (name, value) in members {
        if value.is_null() {
            target.as_object_mut().unwrap().remove(&name);
        } else {
            merge(&mut target[&name], value);
        }
    }
}
