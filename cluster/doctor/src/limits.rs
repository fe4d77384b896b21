//! Limits of the kernel that a thousand VMs would reach. The installed file `nix/systemd/blixard.sysctl`
//! raises those whose defaults are too low.

use std::path::Path;

use blixard_api::server::Finding;

use crate::{OK, WARNING, finding, number, setting_file};

/// A number that limits how many VMs a host runs.
#[derive(Debug)]
pub struct Limit {
    /// Name of the check.
    pub check: &'static str,
    /// Enough for a thousand VMs.
    pub least: u64,
    /// The settings that raise the limit: names as `sysctl` takes them, and values. The last setting is the
    /// limit itself.
    pub settings: &'static [(&'static str, u64)],
}

/// Each VM has a process with a thread for each vCPU and device, open files, namespaces and addresses.
pub const LIMITS: [Limit; 9] = [
    Limit { check: "pid_max", least: 65_536, settings: &[("kernel.pid_max", 4_194_304)] },
    Limit { check: "threads-max", least: 65_536, settings: &[("kernel.threads-max", 4_194_304)] },
    Limit { check: "file-max", least: 1_000_000, settings: &[("fs.file-max", 4_000_000)] },
    // The agent's unit asks for this many.
    Limit { check: "files of a process", least: 1_048_576, settings: &[("fs.nr_open", 1_048_576)] },
    // The agent's guard needs one. All services that run as root share them.
    Limit { check: "inotify", least: 128, settings: &[("fs.inotify.max_user_instances", 1024)] },
    // Without one for each shared folder or volume of a VM, its guest gets no events for changes.
    Limit { check: "fanotify", least: 1024, settings: &[("fs.fanotify.max_user_groups", 16_384)] },
    Limit { check: "network namespaces", least: 2048, settings: &[("user.max_net_namespaces", 2_097_152)] },
    Limit {
        check: "neighbour table",
        least: 4096,
        settings: &[
            ("net.ipv4.neigh.default.gc_thresh1", 8192),
            ("net.ipv4.neigh.default.gc_thresh2", 32_768),
            ("net.ipv4.neigh.default.gc_thresh3", 65_536),
        ],
    },
    Limit {
        check: "neighbour table IPv6",
        least: 4096,
        settings: &[
            ("net.ipv6.neigh.default.gc_thresh1", 8192),
            ("net.ipv6.neigh.default.gc_thresh2", 32_768),
            ("net.ipv6.neigh.default.gc_thresh3", 65_536),
        ],
    },
];

impl Limit {
    /// The file with the limit, below a folder `root`.
    pub fn file(&self) -> String {
        self.settings.last().map(|(name, _)| setting_file(name)).unwrap_or_default()
    }

    /// Checks the limit; `None` if it belongs to IPv6 and the host has none.
    pub fn check(&self, root: &Path) -> Option<Finding> {
        let file = self.file();
        if file.starts_with("proc/sys/net/ipv6/") && !root.join("proc/sys/net/ipv6").exists() {
            return None;
        }
        let Some(value) = number(root, &file) else {
            return Some(finding(self.check, WARNING, format!("/{file} cannot be read"), None));
        };
        if value >= self.least {
            return Some(finding(self.check, OK, value.to_string(), None));
        }
        let settings = self.settings.iter().map(|(name, value)| format!(" {name}={value}"));
        let fix = format!("sysctl -w{}", settings.collect::<String>());
        Some(finding(self.check, WARNING, format!("{value}: too few for a thousand VMs"), Some(&fix)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{host, of};

    #[test]
    fn a_low_limit_has_a_command_that_raises_it() {
        let root = host(&[
            ("proc/sys/kernel/pid_max", "32768\n"),
            ("proc/sys/net/ipv4/neigh/default/gc_thresh3", "1024\n"),
            ("proc/sys/kernel/threads-max", "65536\n"),
        ]);
        let findings: Vec<Finding> = LIMITS.iter().filter_map(|limit| limit.check(root.path())).collect();
        assert_eq!(of(&findings, "pid_max").fix.as_deref(), Some("sysctl -w kernel.pid_max=4194304"));
        let neighbours = of(&findings, "neighbour table").fix.as_deref().unwrap();
        assert!(neighbours.contains("gc_thresh1=") && neighbours.contains("gc_thresh2="), "{neighbours}");
        assert_eq!(of(&findings, "threads-max").state, OK);
        assert!(of(&findings, "file-max").found.contains("cannot be read"));
        assert!(!findings.iter().any(|f| f.check.contains("IPv6")), "this host has no IPv6");
    }

    #[test]
    fn the_installed_settings_are_those_that_the_checks_suggest() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../nix/systemd/blixard.sysctl");
        let text = std::fs::read_to_string(file).unwrap();
        let installed: Vec<(&str, &str)> = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.trim_start_matches('-').split_once('='))
            .map(|(name, value)| (name.trim(), value.trim()))
            .collect();
        // The kernel's defaults are high enough, or grow with the host's memory.
        let by_default = ["fs.file-max", "fs.nr_open"];
        for (name, value) in LIMITS.iter().flat_map(|limit| limit.settings) {
            let value = value.to_string();
            let there = installed.contains(&(*name, value.as_str()));
            assert!(there != by_default.contains(name), "{name} = {value}: {installed:?}");
        }
        // Forwarding, for example, would turn off what protects a host with Docker.
        let limits: Vec<&str> = LIMITS.iter().flat_map(|l| l.settings).map(|(name, _)| *name).collect();
        assert!(installed.iter().all(|(name, _)| limits.contains(name)), "only limits: {installed:?}");
    }
}
