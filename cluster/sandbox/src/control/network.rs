//! Translates E2B's lists of allowed and denied destinations into outbound rules, which only allow.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use axum::extract::Path;
use axum::http::StatusCode;
use blixard_api::outbound::{RULES_MAX, Range, Rule, Target};
use blixard_api::update::UpdateOptions;
use serde::Deserialize;
use serde_json::json;

use super::options::{self, Others};
use super::view::Found;
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::error::Error;
use crate::record::{self, Egress, Record};

const ALL_V4: Range = Range { address: IpAddr::V4(Ipv4Addr::UNSPECIFIED), prefix: 0 };
const ALL_V6: Range = Range { address: IpAddr::V6(Ipv6Addr::UNSPECIFIED), prefix: 0 };

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Network {
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    allow_public_traffic: Option<bool>,
    expose_localhost_ports: Option<bool>,
    #[serde(rename = "allow_internet_access")]
    internet: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

impl Network {
    pub fn egress(self, internet: Option<bool>) -> Result<Egress, Error> {
        options::refuse_others(&self.others)?;
        if self.allow_public_traffic == Some(true) {
            let advice = "requests for ports need the traffic access token";
            return Err(Error::unsupported("allowPublicTraffic", advice));
        }
        if self.expose_localhost_ports == Some(false) {
            let advice = "the traffic access token opens all ports";
            return Err(Error::unsupported("exposeLocalhostPorts: false", advice));
        }
        let (allow, deny) = (self.allow_out.unwrap_or_default(), self.deny_out.unwrap_or_default());
        let egress = Egress { internet: internet.or(self.internet), allow, deny };
        rules(&egress).map(|_| egress)
    }
}

/// Replaces the rules of a sandbox.
pub async fn update(
    caller: Caller,
    Path(id): Path<String>,
    JsonBody(network): JsonBody<Network>,
) -> Result<StatusCode, Error> {
    let egress = network.egress(None)?;
    let (found, _) = Found::live(&caller, &id).await?;
    let record = Record { egress, ..found.record };
    let patch = json!({
        "attachments": { "outbound": rules(&record.egress)?, "isolated": true },
        "spec": { "annotations": { record::KEY: record.text() } },
    });
    caller.client.update_vm(&caller.project, &found.id, &patch, UpdateOptions::default()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The outbound rules. `None` allows the internet. As at E2B, an allowed destination wins over a denied one.
pub fn rules(egress: &Egress) -> Result<Option<Vec<Rule>>, Error> {
    if egress.allow.len().max(egress.deny.len()) > RULES_MAX {
        return Err(too_many());
    }
    let allowed =
        |text: &String| text.parse().map_err(|why| Error::invalid(format!("allowOut {text:?}: {why}")));
    let mut rules = egress.allow.iter().map(allowed).collect::<Result<Vec<Rule>, _>>()?;
    let denied = egress.deny.iter().map(|text| range(text)).collect::<Result<Vec<_>, _>>()?;
    // E2B's sandboxes have no IPv6, so its users write `0.0.0.0/0` for everything.
    if egress.internet == Some(false) || denied.iter().any(|range| range.covers(ALL_V4)) {
        return Ok(Some(rules));
    }
    // Without rules, a sandbox reaches the internet, and neither hosts nor the LAN.
    let opens = |rule: &Rule| matches!(rule.target, Target::Range(range) if range.opens_nearby());
    if denied.is_empty() && !rules.iter().any(opens) {
        return Ok(None);
    }
    let mut rest = Vec::new();
    add_outside(ALL_V4, &denied, &mut rest);
    add_outside(ALL_V6, &denied, &mut rest);
    // A guest resolves all names only with a rule for a whole address family.
    if !rest.iter().any(|range| range.prefix == 0) {
        return Err(Error::unsupported("denyOut with IPv4 and IPv6", "deny 0.0.0.0/0, and use allowOut"));
    }
    // A rule for a private range would open it.
    rest.retain(|range| !range.is_private());
    // Ranges that no VM can reach are not rules.
    rules.extend(rest.iter().filter_map(|it| format!("{}/{}", it.address, it.prefix).parse::<Rule>().ok()));
    if rules.len() > RULES_MAX { Err(too_many()) } else { Ok(Some(rules)) }
}

fn too_many() -> Error {
    Error::invalid(format!("these lists need more than {RULES_MAX} rules; deny 0.0.0.0/0, and allow less"))
}

fn range(text: &str) -> Result<Range, Error> {
    let parse = || {
        let Some((address, prefix)) = text.split_once('/') else {
            return text.parse::<IpAddr>().ok().map(Range::from);
        };
        let whole = Range::from(address.parse::<IpAddr>().ok()?);
        Some(Range { prefix: prefix.parse().ok().filter(|prefix| *prefix <= whole.prefix)?, ..whole })
    };
    parse().ok_or_else(|| Error::invalid(format!("denyOut {text:?}: expected an address or a range")))
}

/// Adds the largest parts of `range` that have no denied address.
fn add_outside(range: Range, denied: &[Range], found: &mut Vec<Range>) {
    if denied.iter().any(|it| it.covers(range)) {
        return;
    }
    if !denied.iter().any(|it| range.covers(*it)) {
        return found.push(range);
    }
    // A range with a single address has returned above, so the shifts are in range.
    let upper = match range.address {
        IpAddr::V4(it) => IpAddr::V4((it.to_bits() | (1 << 31 >> range.prefix)).into()),
        IpAddr::V6(it) => IpAddr::V6((it.to_bits() | (1 << 127 >> range.prefix)).into()),
    };
    for address in [range.address, upper] {
        add_outside(Range { address, prefix: range.prefix + 1 }, denied, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(allow: &[&str], deny: &[&str]) -> Result<Option<Vec<Rule>>, Error> {
        let owned = |list: &[&str]| list.iter().map(ToString::to_string).collect();
        rules(&Egress { internet: None, allow: owned(allow), deny: owned(deny) })
    }

    #[test]
    fn exactly_the_denied_addresses_are_left_out_unless_they_are_allowed() {
        let rules = of(&["10.1.0.0/16"], &["10.0.0.0/8", "192.0.2.7"]).unwrap().unwrap();
        let allows = |address: &str| {
            let one = range(address).unwrap();
            rules.iter().any(|rule| matches!(rule.target, Target::Range(range) if range.covers(one)))
        };
        for address in ["9.255.255.255", "11.0.0.0", "10.1.2.3", "192.0.2.6", "192.0.2.8", "2001:db8::1"] {
            assert!(allows(address), "{address}");
        }
        for address in ["10.0.0.0", "10.255.255.255", "192.0.2.7"] {
            assert!(!allows(address), "{address}");
        }
    }

    #[test]
    fn denying_all_of_ipv4_also_denies_ipv6() {
        assert_eq!(of(&["pypi.org"], &["0.0.0.0/0"]), Ok(Some(vec!["pypi.org".parse().unwrap()])));
        assert_eq!(of(&["pypi.org"], &[]), Ok(None));
    }

    #[test]
    fn only_an_allowed_address_opens_the_lan() {
        let texts = |rules: Vec<Rule>| rules.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(texts(of(&["10.1.2.3"], &[]).unwrap().unwrap()), ["10.1.2.3", "0.0.0.0/0", "::/0"]);
        let rest = texts(of(&[], &["10.1.2.3"]).unwrap().unwrap());
        assert!(!rest.iter().any(|rule| rule.starts_with("10.")), "{rest:?}");
    }

    #[test]
    fn lists_that_cannot_be_enforced_are_refused() {
        let many: Vec<String> = (1..30).map(|number| format!("{number}.1.1.1")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        for deny in [&["example.com"][..], &["10.0.0.0/33"], &["10.0.0.0/8", "2001:db8::/32"], &many] {
            assert_eq!(of(&[], deny).unwrap_err().status, StatusCode::BAD_REQUEST, "{deny:?}");
        }
    }
}
