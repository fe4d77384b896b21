//! Daemons of the host that harm VMs if they are set up wrongly.

use std::path::Path;

use blixard_api::server::Finding;

use crate::network::BRIDGE;
use crate::{OK, WARNING, finding, number, read};

/// Folder with a link to each unit that starts with the host.
const ENABLED: &str = "etc/systemd/system/multi-user.target.wants";

/// A program that configures interfaces.
struct Manager {
    name: &'static str,
    /// Folder with a file for each interface, named by its index.
    folder: &'static str,
    /// Such a file has one of these lines if the program configures the interface.
    lines: &'static [&'static str],
    fix: &'static str,
}

const MANAGERS: [Manager; 2] = [
    Manager {
        name: "NetworkManager",
        folder: "run/NetworkManager/devices",
        lines: &["managed=true"],
        fix: "printf '[keyfile]\\nunmanaged-devices+=interface-name:bx-*;interface-name:bxv*\\n' \
              >/etc/NetworkManager/conf.d/99-blixard.conf && systemctl reload NetworkManager",
    },
    Manager {
        name: "systemd-networkd",
        folder: "run/systemd/netif/links",
        lines: &["ADMIN_STATE=configuring", "ADMIN_STATE=configured", "ADMIN_STATE=failed"],
        fix: "printf '[Match]\\nName=bx-* bxv*\\n[Link]\\nUnmanaged=yes\\n' \
              >/etc/systemd/network/00-blixard.network && networkctl reload",
    },
];

/// Makes the checks.
pub fn examine(root: &Path) -> Vec<Finding> {
    MANAGERS.iter().filter_map(|manager| manager.check(root)).chain(shutdown(root)).collect()
}

impl Manager {
    /// Checks that it leaves the networks of VMs alone; `None` if it does not run.
    fn check(&self, root: &Path) -> Option<Finding> {
        // systemd creates the folder of networkd also where that never runs.
        std::fs::read_dir(root.join(self.folder)).ok()?.flatten().next()?;
        let interfaces = std::fs::read_dir(root.join("sys/class/net")).ok()?.flatten();
        let mut names = interfaces.filter_map(|entry| entry.file_name().into_string().ok());
        Some(match names.find(|name| name.starts_with(BRIDGE) && self.configures(root, name)) {
            Some(name) => {
                let found = format!("configures {name}: VMs may lose their network");
                finding(self.name, WARNING, found, Some(self.fix))
            }
            None => finding(self.name, OK, "configures no network of VMs", None),
        })
    }

    fn configures(&self, root: &Path, interface: &str) -> bool {
        let index = number(root, &format!("sys/class/net/{interface}/ifindex"));
        let state = index.and_then(|index| read(root, &format!("{}/{index}", self.folder)));
        state.is_some_and(|state| self.lines.iter().any(|wanted| state.lines().any(|line| line == *wanted)))
    }
}

/// Checks that a shutdown of the host stops VMs cleanly; `None` if the agent does not start with the host.
fn shutdown(root: &Path) -> Option<Finding> {
    let check = "shutdown";
    let is_enabled = |unit: &str| root.join(ENABLED).join(unit).symlink_metadata().is_ok();
    if !is_enabled("blixard-agent.service") {
        return None;
    }
    if is_enabled("blixard-guests.service") {
        return Some(finding(check, OK, "VMs are stopped before the host", None));
    }
    let found = "blixard-guests is disabled: VMs are killed when the host shuts down";
    Some(finding(check, WARNING, found, Some("systemctl enable --now blixard-guests")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{host, of};

    #[test]
    fn a_program_that_configures_a_network_of_vms_is_reported() {
        for (name, folder, yes, no) in [
            ("NetworkManager", "run/NetworkManager/devices", "[device]\nmanaged=true\n", "[device]\n"),
            (
                "systemd-networkd",
                "run/systemd/netif/links",
                "ADMIN_STATE=configured",
                "ADMIN_STATE=unmanaged",
            ),
        ] {
            let (uplink, bridge) = (format!("{folder}/2"), format!("{folder}/7"));
            for (text, state) in [(yes, WARNING), (no, OK)] {
                let root = host(&[
                    ("sys/class/net/eth0/ifindex", "2\n"),
                    ("sys/class/net/bx-default/ifindex", "7\n"),
                    (uplink.as_str(), yes),
                    (bridge.as_str(), text),
                ]);
                let findings = examine(root.path());
                assert_eq!((findings.len(), of(&findings, name).state.as_str()), (1, state), "{findings:?}");
            }
        }
    }

    #[test]
    fn a_host_whose_shutdown_would_kill_vms_is_reported() {
        let [agent, guests] = ["agent", "guests"].map(|unit| format!("{ENABLED}/blixard-{unit}.service"));
        let findings = examine(host(&[(agent.as_str(), "")]).path());
        assert_eq!(of(&findings, "shutdown").state, WARNING);
        let findings = examine(host(&[(agent.as_str(), ""), (guests.as_str(), "")]).path());
        assert_eq!(of(&findings, "shutdown").state, OK);
        assert!(examine(host(&[]).path()).is_empty(), "without the services there is nothing to check");
    }
}
