//! Takes over forwarding from a netd of 0.2.0 or earlier, which wrote the same value as everybody else.
//!
//! Nothing records who switched it on then. So it stays on for all if anything on the host may need it.

use std::fs;
use std::path::PathBuf;

use blixard_netd_api::spec::INTERFACE_PREFIX;
use serde_json::Value;

use crate::error::ChangeError;
use crate::interface::{Link, LinkKind};
use crate::naming::is_link_local;
use crate::sysctl::{Family, Forwarding};
use crate::{Node, firewall, nft, table};

/// Files, and folders with files, that may switch forwarding on at each boot.
const SETTINGS: [&str; 10] = [
    "/etc/ufw/sysctl.conf",
    "/etc/sysctl.conf",
    "/etc/sysctl.d",
    "/run/sysctl.d",
    "/usr/local/lib/sysctl.d",
    "/usr/lib/sysctl.d",
    "/etc/systemd/networkd.conf",
    "/etc/systemd/networkd.conf.d",
    "/etc/systemd/network",
    "/run/systemd/network",
];
/// How the interfaces of VPNs and containers begin that are neither a bridge nor a TUN.
const ROUTED: [&str; 3] = ["wg", "cali", "cilium"];

impl Node {
    pub(super) fn adopt_forwarding(&self) -> Result<(), ChangeError> {
        let mut families = Family::ALL.to_vec();
        families.retain(|family| family.forwarding() == Forwarding::ForAll);
        if families.is_empty() {
            return Ok(());
        }
        let tables = nft::list(&["tables"])?.unwrap_or_default();
        let has = |name| objects(&tables, "table").any(|table| text(table, "name") == name);
        if !has(firewall::TABLE) || has(super::TABLE) {
            return Ok(());
        }
        let (links, addresses) = (self.links.list()?, self.links.addresses()?);
        // Without interfaces, the table is a saved one that was loaded at boot.
        if !links.iter().any(|link| link.name.starts_with(INTERFACE_PREFIX)) {
            return Ok(());
        }
        let (chains, settings) = (nft::list(&["chains"])?.unwrap_or_default(), settings());
        let routed: Vec<u32> = links.iter().filter(|link| may_route(link)).map(|link| link.index).collect();
        for family in families {
            let mut own = addresses.iter().filter(|it| !is_link_local(it) && routed.contains(&it.index));
            let is_wanted = own.any(|it| it.subnet.gateway.is_ipv4() == (family == Family::V4))
                || objects(&chains, "chain").any(|chain| translates(chain, family))
                || settings.iter().flat_map(|file| file.lines()).any(|line| switches_on(line, family));
            tracing::info!(family = family.name(), for_others = is_wanted, "forwarding is taken over");
            if !is_wanted {
                family.forward_for_guests()?;
            }
        }
        Ok(())
    }
}

fn may_route(link: &Link) -> bool {
    let is_virtual = link.kind != LinkKind::Other || ROUTED.iter().any(|it| link.name.starts_with(it));
    is_virtual && !link.name.starts_with(INTERFACE_PREFIX)
}

/// Whether this is a chain for NAT of another program.
fn translates(chain: &Value, family: Family) -> bool {
    let own = if family == Family::V4 { "ip" } else { "ip6" };
    text(chain, "type") == "nat"
        && [own, "inet"].contains(&text(chain, "family"))
        && !table::is_ours(text(chain, "table"))
}

/// Whether a line of sysctl or systemd-networkd asks for forwarding.
fn switches_on(line: &str, family: Family) -> bool {
    let Some((key, value)) = line.split_once('=') else { return false };
    let (key, name) = (key.trim().trim_start_matches('-').to_ascii_lowercase(), family.name());
    let is_sysctl = key.starts_with("net")
        && key.contains(name)
        && ["ip_forward", ".forwarding", "/forwarding"].iter().any(|end| key.ends_with(end));
    (is_sysctl || key == "ipforward" || key == format!("{name}forwarding"))
        && ["1", "yes", "true", "on", name].contains(&value.trim())
}

fn settings() -> Vec<String> {
    let files = |path: &str| match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![PathBuf::from(path)],
    };
    SETTINGS.into_iter().flat_map(files).filter_map(|file| fs::read_to_string(file).ok()).collect()
}

fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    listing.get("nftables").and_then(Value::as_array).into_iter().flatten().filter_map(move |it| it.get(kind))
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_count_only_if_they_switch_on_this_family() {
        for (line, expected) in [
            ("net.ipv4.ip_forward = 1", [true, false]),
            ("-net/ipv6/conf/all/forwarding=1", [false, true]),
            ("IPForward=yes", [true, true]),
            ("IPForward=ipv6", [false, true]),
            ("IPv4Forwarding=true", [true, false]),
            ("#net.ipv4.ip_forward=1", [false, false]),
            ("net.ipv4.ip_forward=0", [false, false]),
            ("net.ipv4.ip_forward_use_pmtu=1", [false, false]),
        ] {
            assert_eq!(Family::ALL.map(|family| switches_on(line, family)), expected, "{line}");
        }
    }
}
