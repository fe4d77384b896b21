//! The settings of a service that only compose files have.

use super::fields::{map, pairs, parsed, text, texts, truth};
use super::service::{Draft, Reader};
use super::storage::secrets;
use super::tree::{Entry, Node, Problem, problem};
use super::values::{replicas, restart};
use super::{networks, sizes};

/// Fields that are ignored: VMs behave that way anyway, or only other tools read them.
const MEANINGLESS: [&str; 16] = [
    "init",
    "expose",
    "stdin_open",
    "logging",
    "cap_add",
    "cap_drop",
    "security_opt",
    "shm_size",
    "attach",
    "develop",
    "annotations",
    "userns_mode",
    "cgroup",
    "cgroup_parent",
    "oom_score_adj",
    "ulimits",
];
/// Fields that are refused, and the reason or an alternative.
const IMPOSSIBLE: [(&str, &str); 7] = [
    ("devices", "a VM does not see devices of the host"),
    ("gpus", "a VM does not see devices of the host"),
    ("pid", "a VM has processes of its own"),
    ("volumes_from", "name the volumes in each service"),
    ("provider", "only services with an image are supported"),
    ("credential_spec", "it is for Windows"),
    ("runtime", "every service runs in a VM"),
];

/// Fields that are left out with a note, because the service works without them, and the text of the note.
const LEFT_OUT: [(&[&str], &str); 13] = [
    (&["tmpfs"], "the files are on the disk of the VM"),
    (&["read_only"], "the VM can write to its own disk"),
    (&["stop_signal"], "the signal in the image is used"),
    (&["pull_policy", "pull_refresh_after"], "`blixard compose pull` downloads newer images"),
    (&["mac_address", "domainname", "dns_search", "dns_opt"], "the cluster configures the network of a VM"),
    (&["group_add"], "the workload has the groups of its user in the image"),
    (
        &["ipc", "uts", "isolation", "device_cgroup_rules"],
        "a VM shares nothing with the host or with other VMs",
    ),
    (
        &[
            "mem_reservation",
            "memswap_limit",
            "mem_swappiness",
            "cpu_shares",
            "cpu_percent",
            "cpu_period",
            "cpu_quota",
            "cpu_rt_period",
            "cpu_rt_runtime",
            "cpuset",
            "pids_limit",
            "oom_kill_disable",
            "storage_opt",
        ],
        "a VM has the memory and the processors of `mem_limit` and `cpus`",
    ),
    (
        &["blkio_config"],
        "limits of a VM are for reads and writes together: use `x-disk_bps: 50MB` and `x-disk_iops: 500`",
    ),
    (&["cpu_count"], "`cpus` sets the number of processors"),
    (&["post_start", "pre_start", "pre_stop"], "use `blixard compose exec`"),
    (&["external_links"], "VMs find those of other applications by `blixard network allow`"),
    (&["label_file", "models", "use_api_socket"], "write what the service needs into the file itself"),
];

impl Reader<'_> {
    /// Reads what only compose files have.
    ///
    /// # Errors
    /// It is not possible in a VM, or has another form.
    pub fn compose_only(&mut self, draft: &mut Draft, place: &str, entry: &Entry) -> Result<(), Problem> {
        let (key, node) = (entry.key.as_str(), &entry.node);
        let service = &mut draft.service;
        if let Some((_, why)) = IMPOSSIBLE.iter().find(|(name, _)| *name == key) {
            return Err(problem(entry.line, format!("{place}.{key} is not possible: {why}")));
        }
        match key {
            "container_name" => draft.own_name = Some(text(node, key)?.to_owned()),
            "profiles" => draft.profiles = texts(node, key)?,
            "tty" => {
                if truth(node, key)? {
                    service.spec.stdio = blixard_api::vm::Stdio::Console;
                }
            }
            _ if networks::read(service, &mut draft.membership, place, entry, &mut self.notes)? => {}
            "deploy" => self.deploy(draft, place, node)?,
            "secrets" => secrets::read(&self.secrets, service, node, "/run/secrets/")?,
            "configs" => secrets::read(&self.secrets, service, node, "/")?,
            "build" => service.builds = true,
            "privileged" => {
                let note = "has no meaning: root in a VM has all rights there, and none on the host";
                self.notes.add(entry.line, &format!("{place}.{key}"), note);
            }
            "sysctls" => {
                for (name, value) in pairs(node, key)? {
                    self.sysctl(draft, entry.line, &name, &value.unwrap_or_default());
                }
            }
            _ if MEANINGLESS.contains(&key) || key.starts_with("x-") => {}
            _ => match LEFT_OUT.iter().find(|(names, _)| names.contains(&key)) {
                Some((_, why)) => {
                    self.notes.add(entry.line, &format!("{place}.{key}"), &format!("is left out: {why}"));
                }
                None => self.notes.unknown(entry.line, place, key),
            },
        }
        Ok(())
    }

    /// Sets a parameter of the VM's own kernel, which reads it from its command line.
    fn sysctl(&mut self, draft: &mut Draft, line: usize, name: &str, value: &str) {
        let is_word = |text: &str| {
            !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c))
        };
        if is_word(name) && is_word(value) {
            draft.sysctls.push(format!("sysctl.{name}={value}"));
        } else {
            self.notes.add(
                line,
                "sysctls",
                &format!("leaves out {name}: only values of one word are supported"),
            );
        }
    }

    fn deploy(&mut self, draft: &mut Draft, place: &str, node: &Node) -> Result<(), Problem> {
        let place = format!("{place}.deploy");
        for entry in map(node, &place)? {
            let (key, node) = (entry.key.as_str(), &entry.node);
            match key {
                "replicas" => draft.replicas = Some(parsed(node, key, replicas)?),
                "labels" | "update_config" | "rollback_config" | "endpoint_mode" | "placement" => {}
                "mode" if text(node, key)? == "replicated" => {}
                "resources" => sizes::resources(&mut draft.service.spec, &place, node)?,
                "restart_policy" => {
                    let condition = node.get("condition").map(|node| text(node, "condition")).transpose()?;
                    let policy = match condition.unwrap_or("any") {
                        "none" => "no",
                        "any" => "always",
                        other => other,
                    };
                    draft.service.spec.restart = restart(policy)
                        .map_err(|why| problem(entry.line, format!("{place}.restart_policy: {why}")))?;
                    if let Some(attempts) = node.get("max_attempts") {
                        let attempts: u32 = parsed(attempts, "max_attempts", str::parse)?;
                        draft.service.spec.restart.limit = (attempts > 0).then_some(attempts);
                    }
                }
                _ => self.notes.unknown(entry.line, &place, key),
            }
        }
        Ok(())
    }
}
