//! Checks the nics and names that a VM asks for, as far as that needs no cluster.

use std::collections::HashSet;

use blixard_vmm_api::guest::HOSTS_MAX;
use blixard_vmm_api::names::{NameOptions, SERVERS_MAX, WORD_BYTES_MAX, WORDS_MAX};

use crate::Detail;
use crate::attachments::{Attachments, HostAddress};
use crate::nic::{NICS_MAX, NO_NETWORK, Nic};
use crate::vm::VmSpec;

/// Longest host name (`HOST_NAME_MAX` of Linux is one more, but a label of a domain name is not).
const HOSTNAME_MAX: usize = 63;
/// Longest domain name (RFC 1035 section 2.3.4), and longest part of one.
const NAME_MAX: (usize, usize) = (253, 63);
/// Most further names of a VM in one network.
const ALIASES_MAX: usize = 32;
/// What [`is_name`] accepts.
const FORM: &str =
    "letters, digits, hyphens and underscores, in parts of at most 63 with dots between them, are allowed";

/// Whether others can resolve this name. Underscores are common in names of services.
fn is_name(name: &str) -> bool {
    let is_part = |part: &str| {
        let letters = part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        (1..=NAME_MAX.1).contains(&part.len()) && letters && !part.starts_with('-') && !part.ends_with('-')
    };
    name.len() <= NAME_MAX.0 && name.split('.').all(is_part)
}

/// Finds all wrong names and addresses.
pub fn check(spec: &VmSpec, attachments: &Attachments, found: &mut Vec<Detail>) {
    let mut wrong = |field: &str, code: &str, message: String| {
        found.push(Detail { field: format!("attachments.{field}"), code: code.into(), message });
    };
    let nics = attachments.nics(spec);
    let has_network = !nics.is_empty();
    for (field, name) in [("hostname", &attachments.hostname), ("domainname", &attachments.domainname)] {
        if let Some(name) = name.as_ref().filter(|name| name.len() > HOSTNAME_MAX || !is_name(name)) {
            wrong(field, "bad_format", format!("{name:?}: at most {HOSTNAME_MAX} {FORM}"));
        }
    }
    check_nics(&nics, &mut wrong);
    if !attachments.aliases.is_empty() && !has_network {
        wrong("aliases", "bad_format", "a VM without a network cannot have aliases".into());
    }
    if attachments.more_nics.iter().any(|nic| !has_network || nic.network == NO_NETWORK) {
        wrong("more_nics", "bad_format", format!("{NO_NETWORK:?} cannot be one of several networks"));
    }
    if attachments.links.len() > HOSTS_MAX {
        wrong("links", "out_of_range", format!("at most {HOSTS_MAX} links are allowed"));
    }
    for name in attachments.links.iter().flat_map(|(alias, to)| [alias, to]).filter(|name| !is_name(name)) {
        wrong("links", "bad_format", format!("{name:?}: at most {} {FORM}", NAME_MAX.0));
    }
    for (field, words) in [("dns_search", &attachments.dns_search), ("dns_options", &attachments.dns_options)]
    {
        if words.len() > WORDS_MAX {
            wrong(field, "out_of_range", format!("at most {WORDS_MAX} entries are allowed"));
        }
        if let Some(word) = words.iter().find(|word| !NameOptions::is_word(word)) {
            wrong(
                field,
                "bad_format",
                format!("{word:?}: one word of at most {WORD_BYTES_MAX} letters, digits and -._: is needed"),
            );
        }
    }
    if attachments.dns.len() > SERVERS_MAX {
        let text = format!("{} name servers, at most {SERVERS_MAX} are allowed", attachments.dns.len());
        wrong("dns", "out_of_range", text);
    }
    if let Some(address) = attachments.dns.iter().find(|a| a.is_unspecified() || a.is_multicast()) {
        wrong("dns", "bad_format", format!("{address} is not the address of a server"));
    }
    let hosts = &attachments.hosts;
    if hosts.len() > HOSTS_MAX {
        wrong("hosts", "out_of_range", format!("{} names, at most {HOSTS_MAX} are allowed", hosts.len()));
    }
    let more = &attachments.more_hosts;
    if more.values().map(|addresses| addresses.len().max(1)).sum::<usize>() > HOSTS_MAX {
        wrong("more_hosts", "out_of_range", format!("at most {HOSTS_MAX} further addresses are allowed"));
    }
    for name in hosts.keys().chain(more.keys()).filter(|name| !is_name(name)) {
        wrong("hosts", "bad_format", format!("{name:?}: at most {} {FORM}", NAME_MAX.0));
    }
    if !has_network
        && hosts.values().chain(more.values().flatten()).any(|address| *address == HostAddress::Gateway)
    {
        wrong("hosts", "bad_format", "a VM without a network has no host-gateway".into());
    }
}

fn check_nics(nics: &[Nic], wrong: &mut impl FnMut(&str, &str, String)) {
    if nics.len() > NICS_MAX {
        let text = format!("{} networks, at most {NICS_MAX} are allowed", nics.len());
        return wrong("more_nics", "out_of_range", format!("{text}; `network allow` opens further ones"));
    }
    let (mut networks, mut macs) = (HashSet::new(), HashSet::new());
    for (at, Nic { network, address, mac, aliases }) in nics.iter().enumerate() {
        let place = at.checked_sub(1).map(|at| format!("more_nics[{at}].")).unwrap_or_default();
        let mut wrong = |field: &str, code: &str, text: String| wrong(&format!("{place}{field}"), code, text);
        if !networks.insert(network) {
            wrong("network", "bad_format", format!("the network {network:?} is named twice"));
        }
        if address.is_some_and(|address| address.is_ipv6()) {
            wrong("address", "bad_format", "an IPv4 address is needed; the IPv6 one follows from it".into());
        }
        if let Some(mac) = mac.filter(|mac| !mac.is_unicast() || mac.0 == [0; 6] || !macs.insert(*mac)) {
            wrong("mac", "bad_format", format!("{mac}: each nic needs its own unicast address"));
        }
        if aliases.len() > ALIASES_MAX {
            let text = format!("{} aliases, at most {ALIASES_MAX} are allowed", aliases.len());
            wrong("aliases", "out_of_range", text);
        }
        for name in aliases.iter().filter(|name| !is_name(name)) {
            wrong("aliases", "bad_format", format!("{name:?}: at most {} {FORM}", NAME_MAX.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrong(json: &str, has_network: bool) -> Vec<String> {
        let mut found = vec![];
        let spec = VmSpec { network: (!has_network).then(|| NO_NETWORK.into()), ..VmSpec::of_image("i") };
        check(&spec, &serde_json::from_str(json).unwrap(), &mut found);
        found.into_iter().map(|detail| detail.field).collect()
    }

    #[test]
    fn all_invalid_names_are_reported_and_common_ones_are_valid() {
        let good = r#"{"hostname": "Web-1.example.org", "aliases": ["my_db", "api.shop.example"], "dns": ["192.0.2.1", "::1"],
            "hosts": {"a.example": "192.0.2.7", "blocked.example": "0.0.0.0", "host.docker.internal": "host-gateway"}}"#;
        assert!(wrong(good, true).is_empty());
        assert_eq!(wrong(good, false), ["attachments.aliases", "attachments.hosts"]);
        let bad = r#"{"hostname": "a b", "aliases": ["", "x\ny", "ok"], "dns": ["0.0.0.0"], "hosts": {"a\tb": "::1"}}"#;
        let expected =
            ["hostname", "aliases", "aliases", "dns", "hosts"].map(|field| format!("attachments.{field}"));
        assert_eq!(wrong(bad, true), expected);
        let long = "a".repeat(64);
        assert_eq!(wrong(&format!(r#"{{"hostname": "{long}", "aliases": ["{long}"]}}"#), true).len(), 2);
    }
}
