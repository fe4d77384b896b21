//! Reads one service: the settings of its VMs. Our own files and compose files have most of them in common.

use std::collections::BTreeMap;

use blixard_api::application_spec::ServiceSpec;
use blixard_api::health::HealthSpec;
use blixard_api::vm::{Stdio, VmSpec};

use super::fields::{command, items, map, milliseconds, pairs, parsed, text, texts, truth, unknown};
use super::jobs;
use super::networks::Membership;
use super::notes::Notes;
use super::sizes;
use super::storage::mounts;
use super::storage::secrets::Source;
use super::tree::{Entry, Node, Problem, Value, problem};
use super::values::{after, hosts, limit, on_node_loss, port, replicas, restart};
use super::wanted::Service;
use crate::options::placement::RestartOption;
use crate::options::secrets;
use crate::units::parse_seconds;

/// Longest time to shut down that the API accepts (a day).
const GRACE_SECONDS_MAX: u32 = 24 * 60 * 60;

/// The format of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Our own. Everything that is not known is an error.
    Own,
    /// The compose specification. Files have much that concerns only containers.
    Compose,
}

/// Fields of a VM in our own files.
const OWN: [&str; 40] = [
    "image",
    "replicas",
    "command",
    "entrypoint",
    "env",
    "environment",
    "env_file",
    "vcpus",
    "cpus",
    "memory",
    "disk",
    "disk_bps",
    "disk_iops",
    "net_bps",
    "user",
    "workdir",
    "ports",
    "volumes",
    "secrets",
    "network",
    "aliases",
    "hostname",
    "hosts",
    "dns",
    "restart",
    "stop_grace_period",
    "health",
    "labels",
    "depends_on",
    "kernel",
    "cold",
    "platform",
    "constraints",
    "on_node_loss",
    "schedule",
    "timezone",
    "retries",
    "deadline",
    "overlap",
    "keep_runs",
];

/// A service as its own lines in the file describe it, before the rest of the file is considered.
#[derive(Debug)]
pub struct Draft {
    /// The service. Its VMs have no names yet.
    pub service: Service,
    /// Number of VMs, if the file says it.
    pub replicas: Option<u32>,
    /// `container_name`.
    pub own_name: Option<String>,
    /// Its networks and links.
    pub membership: Membership,
    /// Only with one of these profiles, unless there are none.
    pub profiles: Vec<String>,
    /// Further words for the kernel's command line.
    pub sysctls: Vec<String>,
}

/// Reads services.
pub struct Reader<'a> {
    /// Format of the file.
    pub format: Format,
    /// The environment of this process.
    pub variables: &'a dyn Fn(&str) -> Option<String>,
    /// Where each secret and config of the file comes from.
    pub secrets: BTreeMap<String, Source>,
    /// Where to note what is left out.
    pub notes: Notes,
}

impl Reader<'_> {
    /// Reads a service.
    ///
    /// # Errors
    /// The first value that is not possible.
    pub fn service(&mut self, name: &str, line: usize, node: &Node) -> Result<Draft, Problem> {
        let place =
            if self.format == Format::Own { format!("vms.{name}") } else { format!("services.{name}") };
        let mut spec = VmSpec { stdio: Stdio::Recorded, ..VmSpec::of_image("") };
        spec.restart = RestartOption::AfterBoot.policy();
        if self.format == Format::Compose {
            sizes::set_compose_defaults(&mut spec);
        }
        let service = Service { line, ..ServiceSpec::new(name, spec).into() };
        let mut draft = Draft {
            service,
            replicas: None,
            own_name: None,
            membership: Membership::default(),
            profiles: vec![],
            sysctls: vec![],
        };
        for entry in map(node, &place)? {
            if !self.common(&mut draft, entry)? {
                match self.format {
                    Format::Own => return Err(problem(entry.line, unknown(&entry.key, &place, &OWN))),
                    Format::Compose => self.compose_only(&mut draft, &place, entry)?,
                }
            }
        }
        if draft.service.job.is_some() && draft.service.stop_grace_seconds.is_some() {
            self.notes.add(line, "stop_grace_period", "is left out for jobs: the cluster stops their VMs");
        }
        let spec = &mut draft.service.base.spec;
        if spec.image.is_empty() && !draft.service.builds {
            return Err(problem(line, format!("{place} has no image")));
        }
        for word in &draft.sysctls {
            spec.cmdline = format!("{word} {}", spec.cmdline).trim_end().to_owned();
        }
        if spec.entrypoint.is_some() && spec.command.is_none() {
            // As in Docker, another entry point does not get the arguments of the image.
            spec.command = Some(vec![]);
        }
        Ok(draft)
    }

    /// Reads what both formats have. Returns false for anything else.
    fn common(&mut self, draft: &mut Draft, entry: &Entry) -> Result<bool, Problem> {
        let (key, node) = (entry.key.as_str(), &entry.node);
        if self.format == Format::Own && !OWN.contains(&key) {
            return Ok(false);
        }
        let service = &mut draft.service;
        let (spec, attachments) = (&mut service.base.spec, &mut service.base.attachments);
        match key {
            "image" => spec.image = text(node, key)?.to_owned(),
            "command" if node.value != Value::Null => spec.command = Some(command(node, key)?),
            "entrypoint" if node.value != Value::Null => spec.entrypoint = Some(command(node, key)?),
            "command" | "entrypoint" => {}
            "env" | "environment" => {
                for (name, value) in pairs(node, key)? {
                    let value = value.or_else(|| (self.variables)(&name));
                    spec.env.extend(value.map(|value| (name, value)));
                }
            }
            "env_file" => {
                for item in items(node) {
                    let path = text(item.get("path").unwrap_or(item), key)?;
                    let required = item.get("required").map_or(Ok(true), |node| truth(node, "required"))?;
                    service.env_files.push((path.into(), required));
                }
            }
            _ if sizes::read(spec, entry)? => {}
            "user" => spec.user = Some(text(node, key)?.to_owned()),
            "workdir" | "working_dir" => spec.cwd = Some(text(node, key)?.to_owned()),
            "cold" => spec.cold = truth(node, key)?,
            "kernel" => spec.kernel = Some(text(node, key)?.to_owned()),
            "replicas" | "scale" => draft.replicas = Some(parsed(node, key, replicas)?),
            "ports" => {
                for item in items(node) {
                    attachments.ports.push(port(item)?);
                }
            }
            "volumes" => {
                for item in items(node) {
                    mounts::read(service, item, &mut self.notes)?;
                }
            }
            "secrets" if self.format == Format::Own => {
                for item in items(node) {
                    attachments.secrets.push(parsed(item, key, secrets::parse_use)?);
                }
            }
            "network" => draft.membership.networks = Some(texts(node, key)?),
            "aliases" => attachments.aliases.extend(texts(node, key)?),
            "hostname" => attachments.hostname = Some(text(node, key)?.to_owned()),
            "dns" => {
                for item in items(node) {
                    attachments.dns.push(parsed(item, key, str::parse)?);
                }
            }
            "hosts" | "extra_hosts" => {
                for (name, address) in hosts(node, key)? {
                    attachments.hosts.insert(name, address);
                }
            }
            "restart" => spec.restart = parsed(node, key, restart)?,
            "stop_grace_period" => {
                service.stop_grace_seconds = Some(parsed(node, key, parse_seconds)?.min(GRACE_SECONDS_MAX));
            }
            "health" | "healthcheck" => spec.health = self.health(node, key)?,
            "labels" => self.labels(spec, node)?,
            "depends_on" => service.after = after(node)?,
            "constraints" => {
                for item in items(node) {
                    spec.placement.constraints.push(parsed(item, key, str::parse)?);
                }
            }
            "on_node_loss" | "x-on_node_loss" => {
                service.on_node_loss = Some(parsed(node, key, on_node_loss)?)
            }
            "platform" => {
                let platform = text(node, key)?;
                if !platform.starts_with("linux/amd64") {
                    return Err(problem(
                        node.line,
                        format!("platform {platform} is not possible; linux/amd64 is"),
                    ));
                }
            }
            _ => return Ok(limit(&mut attachments.limits, entry)? || jobs::read(&mut service.job, entry)?),
        }
        Ok(true)
    }

    fn health(&mut self, node: &Node, place: &str) -> Result<Option<HealthSpec>, Problem> {
        const KNOWN: [&str; 7] =
            ["command", "interval", "timeout", "retries", "start_period", "disable", "test"];
        let shell = |line: &str| vec!["/bin/sh".to_owned(), "-c".to_owned(), line.to_owned()];
        let mut health = HealthSpec::default();
        if let Value::Text(line) = &node.value {
            return Ok(Some(HealthSpec { command: Some(shell(line)), ..health }));
        }
        for entry in map(node, place)? {
            let (key, node) = (entry.key.as_str(), &entry.node);
            match key {
                "test" | "command" => {
                    let words = texts(node, key)?;
                    let words: Vec<&str> = words.iter().map(String::as_str).collect();
                    health.command = Some(match (&node.value, words.as_slice()) {
                        (_, ["NONE"]) => vec![],
                        (Value::List(_), ["CMD-SHELL", line]) | (Value::Text(_), [line]) => shell(line),
                        (_, ["CMD", rest @ ..] | rest) => {
                            rest.iter().map(|word| (*word).to_owned()).collect()
                        }
                    });
                }
                "interval" => health.interval_ms = Some(milliseconds(node, key)?),
                "timeout" => health.timeout_ms = Some(milliseconds(node, key)?),
                "start_period" => health.start_period_ms = Some(milliseconds(node, key)?),
                "retries" => health.retries = Some(parsed(node, key, str::parse)?),
                "disable" if truth(node, key)? => health.command = Some(vec![]),
                "disable" => {}
                _ if self.format == Format::Own => {
                    return Err(problem(entry.line, unknown(key, place, &KNOWN)));
                }
                "start_interval" => self.notes.add(entry.line, "healthcheck.start_interval", "is left out"),
                _ => self.notes.unknown(entry.line, place, key),
            }
        }
        Ok((health != HealthSpec::default()).then_some(health))
    }

    fn labels(&mut self, spec: &mut VmSpec, node: &Node) -> Result<(), Problem> {
        const LONGEST: usize = 128;
        for (key, value) in pairs(node, "labels")? {
            let value = value.unwrap_or_default();
            if key.starts_with("blixard.") {
                return Err(problem(
                    node.line,
                    format!("labels: {key:?}: the prefix `blixard.` is reserved"),
                ));
            }
            // Tools around Docker store their settings in labels.
            if self.format == Format::Compose && (key.len() > LONGEST || value.len() > LONGEST) {
                self.notes.add(node.line, "labels", "with more than 128 characters are left out");
                continue;
            }
            spec.labels.insert(key, value);
        }
        Ok(())
    }
}
