//! Outbound rules as text. Users may write a rule in several ways, and it is stored in one.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use super::{Ports, Range, Rule, Target, v4, v6};

/// Longest domain. netd stores a rule with its port in a comment of nftables, which has 128 bytes.
const DOMAIN_MAX: usize = 118;
/// Longest part of a name (RFC 1035 section 2.3.4).
const LABEL_MAX: usize = 63;
const FORM: &str = "a rule is an address, a range or a name, with or without a port, such as 10.0.0.0/8, \
                    [2001:db8::1]:53/udp or *.example.com:443";
/// Addresses to which a host forwards nothing.
const UNREACHABLE: [Range; 8] = [
    v4(0, 0, 8),
    v4(127, 0, 8),
    v4(169, 254, 16),
    v4(224, 0, 4),
    Range { address: IpAddr::V4(Ipv4Addr::BROADCAST), prefix: 32 },
    v6(0, 80),
    v6(0xfe80, 10),
    v6(0xff00, 8),
];

impl FromStr for Rule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().to_ascii_lowercase();
        let (text, usual) = match text.split_once("://") {
            None => (text.as_str(), None),
            Some((_, rest)) if rest.trim_end_matches('/').contains('/') => {
                return Err("a rule cannot limit the path of a URL; leave the path out".into());
            }
            Some(("https", rest)) => (rest.trim_end_matches('/'), Some("443")),
            Some(("http", rest)) => (rest.trim_end_matches('/'), Some("80")),
            Some(_) => return Err(FORM.into()),
        };
        let (target, ports) = match text.rsplit_once(':').filter(|_| range(text).is_none()) {
            Some((target, ports)) => (target, Some(ports)),
            None => (text, usual),
        };
        let target = range(target).map_or_else(|| domain(target), reachable)?;
        let rule = Self { target, ports: ports.map(Ports::from_str).transpose()? };
        if rule.domain().is_some() && rule.ports.is_some_and(|ports| ports.first != ports.last) {
            return Err("a name takes one port; write a rule for each port, or leave the ports out".into());
        }
        Ok(rule)
    }
}

fn range(text: &str) -> Option<Range> {
    let text = text.strip_circumfix('[', ']').unwrap_or(text);
    match text.split_once('/') {
        Some((address, prefix)) => {
            Some(Range { address: address.parse().ok()?, prefix: prefix.parse().ok()? })
        }
        None => text.parse::<IpAddr>().ok().map(Range::from),
    }
}

fn reachable(range: Range) -> Result<Target, String> {
    let Range { address, prefix } = range;
    let longest = Range::from(address).prefix;
    if prefix > longest {
        return Err(format!("the prefix must have 0 to {longest} bits"));
    }
    if range.first() != address {
        return Err(format!("write {}/{prefix} for the range, or {address} for one address", range.first()));
    }
    if UNREACHABLE.iter().any(|special| special.covers(range)) {
        return Err(
            "VMs reach no loopback, link-local, multicast or reserved addresses; name an address of \
                    the destination, or 0.0.0.0/0 and ::/0 for all"
                .into(),
        );
    }
    Ok(Target::Range(range))
}

fn domain(text: &str) -> Result<Target, String> {
    if !text.is_ascii() {
        return Err("write an international name in its ASCII form, which begins with xn--".into());
    }
    let text = text.trim_suffix('.');
    let below = text.strip_prefix("*.").or_else(|| text.strip_prefix('.'));
    let name = below.unwrap_or(text);
    if name.contains('*') {
        return Err("* must be the first part of a name, as in *.example.com; 0.0.0.0/0 allows all".into());
    }
    if name.split('.').any(|label| label.len() > LABEL_MAX) {
        return Err(format!("a name can have {LABEL_MAX} characters between two dots"));
    }
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    // A mistyped address must not count as a name.
    let has_zone = name.rsplit('.').next().is_some_and(|zone| zone.starts_with(char::is_alphabetic));
    if !has_zone || !name.split('.').all(is_label) {
        return Err(FORM.into());
    }
    let domain = if below.is_some() { format!("*.{name}") } else { name.to_owned() };
    if !domain.contains('.') {
        return Err("a full name such as example.com is needed; other VMs need no rule".into());
    }
    if domain.len() > DOMAIN_MAX {
        return Err(format!("a name can have {DOMAIN_MAX} characters; replace its first parts by *"));
    }
    Ok(Target::Domain(domain))
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, prefix } = *self;
        if *self == Self::from(address) { address.fmt(f) } else { write!(f, "{address}/{prefix}") }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.target {
            Target::Range(range) if range.address.is_ipv6() && self.ports.is_some() => {
                write!(f, "[{range}]")?
            }
            Target::Range(range) => range.fmt(f)?,
            Target::Domain(domain) => f.write_str(domain)?,
        }
        self.ports.map_or(Ok(()), |ports| write!(f, ":{ports}"))
    }
}

impl TryFrom<String> for Rule {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Rule> for String {
    fn from(rule: Rule) -> Self {
        rule.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_spellings_have_one_stored_form() {
        for (text, stored) in [
            ("192.0.2.7/32:443/TCP", "192.0.2.7:443"),
            ("0.0.0.0/0:53/udp", "0.0.0.0/0:53/udp"),
            ("2001:DB8::/32:80-90", "[2001:db8::/32]:80-90"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("::/0", "::/0"),
            (" Example.COM. ", "example.com"),
            (".example.com", "*.example.com"),
            ("https://*.example.com/", "*.example.com:443"),
            ("http://example.com:8080", "example.com:8080"),
        ] {
            let rule: Rule = text.parse().unwrap();
            assert_eq!(rule.to_string(), stored);
            assert_eq!(stored.parse(), Ok(rule));
        }
    }

    #[test]
    fn a_wrong_rule_is_refused_with_the_next_step() {
        for (text, step) in [
            ("", "such as"),
            ("10.0.0.256", "such as"),
            ("a\".test", "such as"),
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("10.0.0.0/33", "0 to 32"),
            ("127.0.0.1", "loopback"),
            ("::ffff:192.0.2.1", "reserved"),
            ("192.0.2.1:0", "1 to 65535"),
            ("192.0.2.1:90-80", "1 to 65535"),
            ("192.0.2.1:80/sctp", "tcp or udp"),
            ("a.test:80-90", "one port"),
            ("a*.test", "first part"),
            ("db", "full name"),
            ("bücher.test", "xn--"),
            ("https://a.test/b", "leave the path out"),
        ] {
            assert!(text.parse::<Rule>().unwrap_err().contains(step), "{text}");
        }
    }
}
