//! Reads one compose service: the settings of its VMs. Our own files and compose files have most of them in
//! common.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::application_spec::ServiceSpec;
use blixard_api::placement::{Condition, Constraint};
use blixard_api::platform::amd64_level;
use blixard_api::sizes::Unstated;
use blixard_api::vm::{Stdio, VmSpec};

use super::extension;
use super::fields::{command, items, pairs, parsed, storage, text, texts, truth, unknown};
use super::networks::Membership;
use super::notes::Notes;
use super::sizes;
use super::storage::mounts;
use super::storage::secrets::Source;
use super::tree::{Entry, Node, Problem, Value, problem};
use super::values::{after, hosts, limit, on_node_loss, port, replicas, restart, restart_policy};
use super::wanted::ComposeService;
use super::{health, jobs, process, support};
use crate::syntax::limits::parse_idle_time;
use crate::syntax::secrets;
use crate::syntax::units::{parse_seconds, parse_standby};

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

/// Fields of a VM in our own files, besides those of [`extension`] and [`process`].
const OWN: [&str; 21] = [
    "image",
    "replicas",
    "command",
    "entrypoint",
    "env",
    "env_file",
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
    "labels",
    "depends_on",
    "platform",
];

/// A service as its own lines in the file describe it, before the rest of the file is considered.
#[derive(Debug)]
pub struct Draft {
    /// The service. Its VMs have no names yet.
    pub service: ComposeService,
    /// Number of VMs, if the file says it.
    pub replicas: Option<u32>,
    /// `container_name`.
    pub own_name: Option<String>,
    /// Its networks and links.
    pub membership: Membership,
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
    /// All values that cannot be read. The refusals of the service are then among them.
    pub fn service(&mut self, name: &str, line: usize, node: &Node) -> Result<Draft, Problem> {
        let place =
            if self.format == Format::Own { format!("vms.{name}") } else { format!("services.{name}") };
        let mut spec = VmSpec { stdio: Stdio::Recorded, unstated: Unstated::ALL, ..VmSpec::of_image("") };
        spec.restart = blixard_api::placement::Restart::after_boot();
        if self.format == Format::Compose {
            sizes::begin_compose(&mut spec, node, &mut self.notes)?;
        }
        let service = ComposeService { line, ..ServiceSpec::new(name, spec).into() };
        let mut draft = Draft { service, replicas: None, own_name: None, membership: Membership::default() };
        let mut problems = Vec::new();
        for entry in extension::entries(node, &place)? {
            problems.extend(self.field(&mut draft, &place, entry).err());
        }
        problems.extend(process::read(node).map(|read| draft.service.spec.process = read).err());
        if !problems.is_empty() {
            Problem::check(problems.into_iter().chain(draft.service.problems()))?;
        }
        if draft.service.job.is_some() && draft.service.balancer.is_some() {
            return Err(problem(
                line,
                format!("{place} is a job, which gets no service; leave out `service`"),
            ));
        }
        if draft.service.job.is_some() && draft.service.stop_grace_seconds.is_some() {
            self.notes.add(line, "stop_grace_period", "is left out for jobs: the cluster stops their VMs");
        }
        let spec = &mut draft.service.base.spec;
        if spec.image.is_empty() && !draft.service.builds {
            // The field may be misspelt.
            let refusal = draft.service.refusals.first().cloned();
            let (line, text) = refusal.unwrap_or_else(|| (line, format!("{place} has no image")));
            return Err(problem(line, text));
        }
        let is_pin = |it: &Constraint| it.key == "node" && matches!(it.is, Condition::Equal(_));
        if spec.standby_ms.is_some_and(|ms| ms > 0) && spec.placement.constraints.iter().any(is_pin) {
            return Err(problem(line, format!("{place} is bound to one node, so it cannot have a standby")));
        }
        // The input of the console is always open.
        spec.process.stdin_open &= spec.stdio == Stdio::Recorded;
        // As in Docker, this replaces `restart`, whichever comes first.
        if let Some(policy) = node.get("deploy").and_then(|deploy| deploy.get("restart_policy")) {
            spec.restart = restart_policy(policy)?;
        }
        if spec.entrypoint.is_some() && spec.command.is_none() {
            // As in Docker, another entry point does not get the arguments of the image.
            spec.command = Some(vec![]);
        }
        Ok(draft)
    }

    fn field(&mut self, draft: &mut Draft, place: &str, entry: &Entry) -> Result<(), Problem> {
        let is_common = process::FIELDS.contains(&entry.key.as_str()) || self.common(draft, entry)?;
        if self.format == Format::Compose {
            let is_read = is_common || self.compose_only(draft, place, entry)?;
            let refusal = support::judge(place, entry, is_read, &mut self.notes).err();
            let all = refusal.iter().flat_map(|first| std::iter::once(first).chain(&first.more));
            draft.service.refusals.extend(all.map(|it| (it.line, it.message.clone())));
        } else if !is_common {
            let known: Vec<&str> = OWN.into_iter().chain(extension::FIELDS).chain(process::FIELDS).collect();
            return Err(problem(entry.line, unknown(&entry.key, place, &known)));
        }
        Ok(())
    }

    /// Reads what both formats have. Returns false for anything else.
    fn common(&mut self, draft: &mut Draft, entry: &Entry) -> Result<bool, Problem> {
        let (key, node) = (entry.key.as_str(), &entry.node);
        if self.format == Format::Own && !OWN.contains(&key) && !extension::FIELDS.contains(&key) {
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
            _ if sizes::read(spec, entry, self.format == Format::Compose)? => {}
            // A variable that is not set leaves an empty text, which Docker takes as no value.
            "user" | "working_dir" | "restart"
                if self.format == Format::Compose && text(node, key)?.is_empty() => {}
            "user" => spec.user = Some(parsed(node, key, user)?),
            "workdir" | "working_dir" => spec.cwd = Some(parsed(node, key, folder)?),
            "cold" => spec.cold = truth(node, key)?,
            "standby" => spec.standby_ms = Some(parsed(node, key, parse_standby)?),
            "idle_suspend" => attachments.idle_suspend_ms = parsed(node, key, parse_idle_time)?.0,
            "service" => service.balancer = super::balancer::read(node)?,
            "storage" => spec.storage = Some(storage(node)?),
            "kernel" => spec.kernel = Some(text(node, key)?.to_owned()),
            "replicas" | "scale" => draft.replicas = Some(parsed(node, key, replicas)?),
            "ports" => {
                let read = |item| port(item).map(|port| attachments.ports.push(port));
                Problem::check(items(node).into_iter().map(read).filter_map(Result::err))?;
                let mut seen = BTreeSet::new();
                attachments.ports.retain(|port| port.host == 0 || seen.insert(port.to_string()));
            }
            "volumes" => {
                let read =
                    |item| mounts::read(service, item, self.format == Format::Compose, &mut self.notes);
                Problem::check(items(node).into_iter().map(read).filter_map(Result::err))?;
            }
            "secrets" if self.format == Format::Own => {
                for item in items(node) {
                    attachments.secrets.push(parsed(item, key, secrets::parse_use)?);
                }
            }
            "network" => draft.membership.join(&texts(node, key)?),
            "outbound" => {
                let rules = crate::syntax::network::parse_rules(&texts(node, key)?);
                attachments.outbound = rules.map_err(|why| problem(node.line, format!("{key}: {why}")))?;
            }
            "isolated" => attachments.isolated = truth(node, key)?,
            "aliases" => attachments.aliases.extend(texts(node, key)?),
            "hostname" => attachments.hostname = Some(text(node, key)?.to_owned()),
            "dns" => {
                for item in items(node) {
                    attachments.dns.push(parsed(item, key, str::parse)?);
                }
            }
            "hosts" | "extra_hosts" => {
                for (name, addresses) in hosts(node, key)? {
                    for address in addresses {
                        attachments.add_host(name.clone(), address);
                    }
                }
            }
            "restart" => spec.restart = parsed(node, key, restart)?,
            "stop_grace_period" => {
                service.stop_grace_seconds = Some(parsed(node, key, parse_seconds)?.min(GRACE_SECONDS_MAX));
            }
            "health" | "healthcheck" => spec.health = health::read(node, key, self.format == Format::Own)?,
            "labels" => labels(spec, node)?,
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
                if amd64_level(platform).is_none() {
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
}

fn user(text: &str) -> Result<String, &'static str> {
    if text.contains(char::is_whitespace) { Err("USER or USER:GROUP is needed") } else { Ok(text.to_owned()) }
}

fn folder(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.starts_with('/') {
        Ok(text.to_owned())
    } else {
        Err("an absolute path is needed")
    }
}

fn labels(spec: &mut VmSpec, node: &Node) -> Result<(), Problem> {
    for (key, value) in pairs(node, "labels")? {
        if key.starts_with("blixard.") {
            return Err(problem(node.line, format!("labels: {key:?}: the prefix `blixard.` is reserved")));
        }
        spec.labels.insert(key, value.unwrap_or_default());
    }
    let problems = blixard_api::labels::problems(&spec.labels);
    problems.first().map_or(Ok(()), |(_, why)| Err(problem(node.line, format!("labels: {why}"))))
}
