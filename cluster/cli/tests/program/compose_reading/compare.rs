//! Finds the differences between the output of Docker Compose, our model, and what our VMs get.

use std::collections::BTreeSet;
use std::env;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use super::project::Project;

/// The program `docker-compose`.
pub struct Docker(PathBuf);

impl Docker {
    /// The one that `tests/docker-compose.sh` has installed, or one in `PATH`.
    pub fn find() -> Option<Self> {
        let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/docker-compose/bin");
        let path = env::var_os("PATH").unwrap_or_default();
        let mut programs = [installed]
            .into_iter()
            .chain(env::split_paths(&path))
            .map(|folder| folder.join("docker-compose"));
        let found = programs.find(|program| program.is_file());
        if found.is_none() {
            blixard_needs::missing("the program docker-compose (sh tests/docker-compose.sh)");
        }
        found.map(Self)
    }

    pub fn differences(&self, project: &Project) -> Vec<String> {
        let mut found = vec![];
        for line in &project.command_lines {
            let (line, refusal) =
                line.split_once(" ! ").map_or((&**line, None), |(line, part)| (line, Some(part)));
            let options = ["--format", "json"];
            match (project.blixard(line, &options), project.config(&self.0, &[], line, &options), refusal) {
                ((0, ours, _), (0, theirs, _), None) => {
                    compare(line, &ours.parse().unwrap(), &theirs.parse().unwrap(), &mut found);
                    compare_vms(project, line, &theirs.replace("$$", "$").parse().unwrap(), &mut found);
                }
                ((2 | 3, _, message), (1.., ..), Some(part)) if message.contains(part) => {}
                ((ours, _, our_text), (theirs, _, text), _) => {
                    found.push(format!(
                        "{line}: Blixard exits with {ours}: {our_text}Docker with {theirs}: {text}"
                    ));
                }
            }
        }
        found
    }
}

fn compare(place: &str, ours: &Value, theirs: &Value, found: &mut Vec<String>) {
    if let (Some(ours), Some(theirs)) = (ours.as_object(), theirs.as_object()) {
        let absent = json!("(absent)");
        for key in ours.keys().chain(theirs.keys()).collect::<BTreeSet<_>>() {
            let [ours, theirs] = [ours, theirs].map(|all| all.get(key).unwrap_or(&absent));
            compare(&format!("{place} / {key}"), ours, theirs, found);
        }
    } else if ours != theirs {
        found.push(format!("{place}: Blixard has {ours}, Docker has {theirs}"));
    }
}

fn compare_vms(project: &Project, line: &str, model: &Value, found: &mut Vec<String>) {
    let (code, out, err) = project.blixard(line, &["-o", "json"]);
    if code != 0 {
        return found.push(format!("{line}: no VMs: {err}"));
    }
    let application: Value = out.parse().unwrap();
    let ours =
        list(&application["services"]).map(|service| (service["name"].as_str().unwrap(), of_vm(service)));
    let theirs =
        model["services"].as_object().unwrap().iter().map(|(name, service)| (name, of_container(service)));
    compare(&format!("{line} / VMs"), &ours.collect(), &theirs.collect(), found);
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn set_variables(all: &Value) -> Map<String, Value> {
    all.as_object().cloned().into_iter().flatten().filter(|(_, value)| !value.is_null()).collect()
}

fn of_vm(service: &Value) -> Value {
    let mut ports = BTreeSet::new();
    for port in list(&service["attachments"]["ports"]) {
        let [host, vm, count, choice] =
            ["host", "vm", "count", "choice"].map(|key| port[key].as_u64().unwrap_or(0));
        for at in 0..count.max(1) {
            let published = match (host, choice) {
                (0, _) => None,
                (_, 0) => Some((host + at).to_string()),
                _ => Some(format!("{host}-{}", host + choice - 1)),
            };
            ports.insert(json!([port["address"], published, vm + at, port["protocol"]]).to_string());
        }
    }
    let spec = &service["spec"];
    json!({
        "env": set_variables(&spec["env"]), "entrypoint": spec["entrypoint"], "command": spec["command"],
        "user": spec["user"], "ports": ports,
    })
}

fn of_container(service: &Value) -> Value {
    let port = |port: &Value| {
        json!(["host_ip", "published", "target", "protocol"].map(|key| &port[key])).to_string()
    };
    let ports: BTreeSet<_> = list(&service["ports"]).map(port).collect();
    // The engine does not give another entry point the arguments of the image.
    let command = match (&service["entrypoint"], &service["command"]) {
        (Value::Array(_), Value::Null) => json!([]),
        (_, command) => command.clone(),
    };
    json!({
        "env": set_variables(&service["environment"]), "entrypoint": service["entrypoint"],
        "command": command, "user": service["user"], "ports": ports,
    })
}
