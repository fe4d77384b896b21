//! Checks the names that a new VM gets, and those that its guest is to know.

use blixard_api::Detail;
use blixard_api::attachments::{Attachments, HostAddress};
use blixard_vmm_api::guest::HOSTS_MAX;
use blixard_vmm_api::names::SERVERS_MAX;

use crate::service::error::detail;

/// Longest host name (`HOST_NAME_MAX` of Linux is one more, but a label of a domain name is not).
const HOSTNAME_MAX: usize = 63;
/// Longest domain name (RFC 1035 section 2.3.4), and longest part of one.
const NAME_MAX: (usize, usize) = (253, 63);
/// Most further names of a VM.
const ALIASES_MAX: usize = 32;

/// Whether others can resolve this name. Underscores are common in names of services.
fn is_name(name: &str) -> bool {
    let is_part = |part: &str| {
        let letters = part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        (1..=NAME_MAX.1).contains(&part.len()) && letters && !part.starts_with('-') && !part.ends_with('-')
    };
    name.len() <= NAME_MAX.0 && name.split('.').all(is_part)
}

/// Finds all wrong names and addresses.
pub fn check(attachments: &Attachments, has_network: bool, found: &mut Vec<Detail>) {
    let mut wrong = |field: &str, code: &str, text: String| {
        found.push(detail(format!("attachments.{field}"), code, text));
    };
    let form = "letters, digits and hyphens, in parts of at most 63 with dots between them, are allowed";
    if let Some(name) = &attachments.hostname
        && (name.len() > HOSTNAME_MAX || name.contains('_') || !is_name(name))
    {
        wrong("hostname", "bad_format", format!("{name:?}: at most {HOSTNAME_MAX} {form}"));
    }
    let aliases = &attachments.aliases;
    if aliases.len() > ALIASES_MAX {
        let text = format!("{} aliases, at most {ALIASES_MAX} are allowed", aliases.len());
        wrong("aliases", "out_of_range", text);
    }
    for name in aliases.iter().filter(|name| !is_name(name)) {
        wrong("aliases", "bad_format", format!("{name:?}: {form}"));
    }
    if !aliases.is_empty() && !has_network {
        wrong("aliases", "bad_format", "a VM without a network cannot have aliases".into());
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
    for name in hosts.keys().filter(|name| !is_name(name)) {
        wrong("hosts", "bad_format", format!("{name:?}: {form}"));
    }
    if !has_network && hosts.values().any(|address| *address == HostAddress::Gateway) {
        wrong("hosts", "bad_format", "a VM without a network has no host-gateway".into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrong(json: &str, has_network: bool) -> Vec<String> {
        let mut found = vec![];
        check(&serde_json::from_str(json).unwrap(), has_network, &mut found);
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
