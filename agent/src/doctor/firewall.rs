//! Whether other packet filters drop what VMs send. netd changes most of them so that VMs pass, and reports
//! those that it cannot change.

use std::path::Path;

use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState;
use blixard_netd_api::{NetdClient, Obstacle};

use super::finding;

/// The zone of firewalld for networks of VMs. The installation adds this file, and firewalld reads it when it
/// is reloaded.
const ZONE: &str = "usr/lib/firewalld/zones/blixard.xml";
const NIXOS_ZONE: &str = "etc/firewalld/zones/blixard.xml";

/// Exists when programs use `iptables-legacy`, whose rules netd cannot see.
const LEGACY: &str = "sys/module/iptable_filter";
const ADMIT_LEGACY: &str = "after each boot: iptables-legacy -A FORWARD -i bx+ -j ACCEPT; \
                            iptables-legacy -A FORWARD -o bx+ -j ACCEPT; \
                            iptables-legacy -A INPUT -i bx+ -d 169.254.88.53 -j ACCEPT";

/// Asks netd. `None` if netd does not run, or is of a version that does not know the request.
pub fn firewall(netd: &Path) -> Option<Finding> {
    NetdClient::new(netd).obstacles().ok().map(|obstacles| judge(&obstacles, Path::new("/")))
}

/// `root` is `/`, except in tests.
fn judge(obstacles: &[Obstacle], root: &Path) -> Finding {
    let check = "other firewalls";
    let Some(first) = obstacles.first() else {
        if root.join(LEGACY).exists() {
            let found =
                "rules of iptables-legacy, which netd cannot see, may drop what VMs send to other hosts";
            return finding(check, FindingState::Warning, found, Some(ADMIT_LEGACY));
        }
        return finding(check, FindingState::Ok, "let VMs reach other hosts", None);
    };
    let names: Vec<String> =
        obstacles.iter().map(|o| format!("{} {} {}", o.family, o.table, o.chain)).collect();
    let fix = if first.table == "firewalld" && [ZONE, NIXOS_ZONE].iter().any(|zone| root.join(zone).exists())
    {
        "firewall-cmd --reload"
    } else if first.table == "firewalld" {
        "firewall-cmd --permanent --zone=trusted --add-interface=bx+ && firewall-cmd --reload"
    } else {
        "have the program that owns this table accept packets from and to the interfaces bx*"
    };
    let found = format!("drop what VMs send to other hosts: chain {}", names.join(", "));
    finding(check, FindingState::Bad, found, Some(fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_that_drops_packets_of_vms_is_named_with_the_way_to_open_it() {
        let root = tempfile::tempdir().unwrap();
        let judge = |obstacles: &[Obstacle]| super::judge(obstacles, root.path());
        assert_eq!(judge(&[]).state, FindingState::Ok);
        let chain = |family: &str, table: &str, chain: &str| Obstacle {
            family: family.into(),
            table: table.into(),
            chain: chain.into(),
        };
        let found = judge(&[chain("ip", "mine", "fwd"), chain("ip6", "mine", "fwd")]);
        assert_eq!(found.state, FindingState::Bad);
        assert!(found.found.contains("ip mine fwd, ip6 mine fwd"), "{}", found.found);
        assert!(found.fix.unwrap().contains("bx*"));
        let firewalld = [chain("inet", "firewalld", "filter_FORWARD")];
        assert!(judge(&firewalld).fix.unwrap().starts_with("firewall-cmd --permanent --zone=trusted "));
        let zone = root.path().join(ZONE);
        std::fs::create_dir_all(zone.parent().unwrap()).unwrap();
        std::fs::write(zone, "<zone/>").unwrap();
        assert_eq!(judge(&firewalld).fix.unwrap(), "firewall-cmd --reload");
    }

    #[test]
    fn rules_that_netd_cannot_see_are_suspected() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join(LEGACY)).unwrap();
        let found = judge(&[], root.path());
        assert_eq!(found.state, FindingState::Warning);
        assert_eq!(found.fix.unwrap().matches("iptables-legacy -A FORWARD").count(), 2);
    }
}
