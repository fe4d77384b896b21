//! A node that keeps its VMs in memory.

use std::path::Path;
use std::sync::{Arc, Mutex};

use blixard_api::update::merge;
use serde_json::{Value, json};

use super::memory_rollouts::{self, Rollout};
use super::*;

/// The VMs, and the first line of each request that changed something.
#[derive(Default)]
pub struct Node {
    pub vms: Vec<Value>,
    pub changes: Vec<String>,
    pub requests: usize,
    /// Another user changes each VM just before an update.
    pub is_busy: bool,
    /// Another user gives a VM more memory while it does not work.
    pub meddles: bool,
    /// What was applied, the newest first.
    pub revisions: Vec<Value>,
    pub rollout: Option<Rollout>,
    pub volumes: Vec<Value>,
    pub known_images: Vec<Value>,
    /// VMs of others are in the networks.
    pub has_busy_networks: bool,
    /// Nodes of the cluster. New VMs without a constraint go to each in turn.
    pub hosts: Vec<&'static str>,
    /// Each VM that was stopped or restarted, with the milliseconds that it got to shut down.
    pub graces: Vec<String>,
    /// What each removal of a VM did with its disk.
    pub disks: Vec<String>,
}

impl Node {
    pub fn start(folder: &Path) -> Arc<Mutex<Self>> {
        let node = Arc::new(Mutex::new(Self::default()));
        let listener = UnixListener::bind(folder.join("node.sock")).unwrap();
        let (state, socket) = (node.clone(), folder.join("node.sock"));
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let request = read_request(&mut stream);
                let (status, body) = match memory_rollouts::answer(&state, &socket, &request) {
                    Some(body) => ("200 OK", body),
                    None => state.lock().unwrap().answer(&request),
                };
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
            let rollout = self.rollout.as_ref().map(|rollout| rollout.view(usize::MAX));
            return ("200 OK", json!({ "name": "x", "revisions": self.revisions, "rollout": rollout }));
        }
        if path == "/v1/version" {
            return ("200 OK", json!({ "version": "1", "node": "a", "feature_level": 19 }));
        }
        if path.ends_with("/shares") || path.ends_with("storage") {
            return ("403 Forbidden", json!({ "error": "forbidden", "message": "no", "request_id": "r" }));
        }
        if path == "/v1/projects/default/images" && method == "GET" {
            return ("200 OK", json!({ "items": self.known_images, "revision": 1 }));
        }
        if path.ends_with("vms:check") {
            return ("200 OK", json!({}));
        }
        if path == "/v1/nodes" {
            let view = |name: &&str| {
                json!({
                    "name": name, "id": 1, "role": "voter", "labels": {}, "cordoned": false, "version": "1",
                    "feature_level": 19, "vms": 0,
                })
            };
            let items: Vec<Value> = self.hosts.iter().map(view).collect();
            return ("200 OK", json!({ "items": items, "revision": 1 }));
        }
        if path == "/v1/projects/default/images" && method == "POST" {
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
            if method == "GET"
                && let Some(volume) =
                    self.volumes.iter().find(|volume| volume["id"] == name.trim_start_matches('/'))
            {
                return ("200 OK", volume.clone());
            }
            if method == "POST" {
                let mut volume = json!({ "size_mib": 1 });
                merge(&mut volume, body);
                merge(&mut volume, json!({ "project": "default", "generation": 1 }));
                merge(&mut volume, json!({ "created_at_ms": 1, "exists": false }));
                self.volumes.push(volume.clone());
                return ("201 Created", volume);
            }
            let at = self.volumes.iter().position(|volume| volume["id"] == name.trim_start_matches('/'));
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
        let usual = (name.ends_with(":stop") || name.ends_with(":restart")).then_some(10_000);
        if let Some(ms) = body["grace_ms"].as_u64().or(in_query).or(usual) {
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
            if attachments["mounts"].get(0).is_some() || spec["placement"]["on_node_loss"].is_null() {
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

    pub fn take_changes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.changes)
    }

    pub fn take_graces(&mut self) -> Vec<String> {
        self.graces.sort();
        std::mem::take(&mut self.graces)
    }

    pub fn places(&self) -> Vec<&str> {
        self.vms.iter().map(|vm| vm["node"].as_str().unwrap()).collect()
    }

    pub fn images(&self) -> Vec<&str> {
        self.vms.iter().map(|vm| vm["spec"]["image"].as_str().unwrap()).collect()
    }
}
