//! The rules of the node's options, and the parsers of those that are text.

use std::net::{IpAddr, SocketAddr};

use blixard_api::token::JoinToken;
use blixard_daemon::Reading;
use blixard_netd_api::Subnet;
use blixard_policy::Action;
use blixard_registry::Registries;
use blixard_vmm_api::names::SERVERS_MAX;

use super::{Options, REGISTRY_TIMEOUTS_MS, SNAPSHOT_AFTER_MIN};
use crate::setting_rules::{self, Ports, require, wrong};
use crate::tuning::ACTION_RATES;

impl Options {
    /// Notes all problems. Some mistakes cause only a warning, because earlier releases accept them.
    pub(super) fn check(&self, reading: &mut Reading) {
        setting_rules::check(self, reading);
        let labels = self.labels.iter().filter_map(|text| text.split_once('='));
        for (_, limit) in blixard_api::labels::problems(labels) {
            reading.wrong_table("labels", "is beyond the limits of labels", &limit);
        }
        self.check_registries(reading);
        self.check_action_rates(reading);
        if self.bind.is_some()
            && self.address.is_none()
            && (self.behind_nat != Some(true) || self.join.is_none())
        {
            reading.warn("bind is ignored, because address is not set");
        }
        if self.behind_nat == Some(true) {
            if let Some(address) = self.address {
                reading.wrong("address", address, "contradicts behind-nat", "only one of the two");
            }
            if let Some(bind) = self.bind.filter(|bind| !crate::link::reaches(*bind)) {
                reading.wrong("bind", bind, "cannot be used with behind-nat", "an IPv4 address, or [::]");
            }
        }
        if let Some(address) = self.address.filter(|one| one.ip().is_unspecified() || one.port() == 0) {
            reading.warn(format!("address is {address}, which other nodes cannot reach; use it as bind"));
        }
        if self.snapshot_after.is_some_and(|entries| entries < SNAPSHOT_AFTER_MIN) {
            reading.warn(format!("snapshot-after is too small, so {SNAPSHOT_AFTER_MIN} is used"));
        }
    }

    /// The type of this table belongs to another crate, so it cannot have rules of `garde`.
    fn check_registries(&self, reading: &mut Reading) {
        for (key, time) in [
            ("registries.answer-timeout-ms", self.registries.answer_timeout_ms),
            ("registries.layer-timeout-ms", self.registries.layer_timeout_ms),
        ] {
            if let Some(time) = time {
                reading.within(key, time, &REGISTRY_TIMEOUTS_MS);
            }
        }
        if reading.has_table("registries")
            && let Err(error) = Registries::new(&self.registries)
        {
            let allowed = "URLs of mirrors and proxies, and files with certificates in PEM";
            reading.wrong_table("registries", &error.to_string(), allowed);
        }
    }

    fn check_action_rates(&self, reading: &mut Reading) {
        for (name, rate) in &self.rate_limits.per_action {
            let key = format!("rate-limits.per-action.{name}");
            let allowed = "the action of a request, such as vm:create; see docs/reference/policies.md";
            match Action::named(name) {
                None => reading.wrong_table(&key, "there is no such action", allowed),
                Some(action) if !crate::http::has_endpoint(action) => {
                    reading.wrong_table(&key, "is only a further right of other requests", allowed);
                }
                Some(_) => reading.within(&key, *rate, &ACTION_RATES),
            }
        }
    }

    /// The addresses of the TLS port and of the setting `listen`.
    pub(super) fn ports(&self, listen: Option<SocketAddr>) -> Ports {
        [("address", self.address.map(|address| self.bind.unwrap_or(address))), ("listen", listen)]
    }
}

pub(super) fn mode(text: &str) -> Result<u32, garde::Error> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| wrong(text, "is not a mode", "an octal number up to 0777"))
}

pub(super) fn token(text: &str) -> Result<JoinToken, garde::Error> {
    let allowed = "what `blixard cluster token create` prints";
    text.parse::<JoinToken>().map_err(|error| wrong(text, &error.to_string(), allowed))
}

pub(super) fn label(text: &str) -> Result<(String, String), garde::Error> {
    let form = "KEY=VALUE, without spaces and commas";
    // An empty value is often a variable that was not set, and the other characters join two labels.
    let plain =
        |text: &str| !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || ",=".contains(c));
    let pair = text.split_once('=').filter(|(key, value)| plain(key) && plain(value));
    pair.map(|(key, value)| (key.into(), value.into())).ok_or_else(|| wrong(text, "is not a label", form))
}

pub(super) fn subnet_v4(text: &str) -> Result<Subnet, garde::Error> {
    let subnet = subnet(text).filter(|one| one.gateway.is_ipv4() && (8..=30).contains(&one.prefix));
    let form = "a gateway and 8 to 30 bits, for example 10.77.0.1/16";
    subnet.ok_or_else(|| wrong(text, "is not a possible network", form))
}

pub(super) fn subnet_v6(text: &str) -> Result<Subnet, garde::Error> {
    let subnet = subnet(text).filter(|one| one.gateway.is_ipv6() && (48..=104).contains(&one.prefix));
    let form = "a gateway and 48 to 104 bits, for example fd62:1::1/64";
    subnet.ok_or_else(|| wrong(text, "is not a possible network", form))
}

fn subnet(text: &str) -> Option<Subnet> {
    let (gateway, prefix) = text.split_once('/')?;
    Some(Subnet { gateway: gateway.parse().ok()?, prefix: prefix.parse().ok()? })
}

/// `parse` must accept a text.
pub(super) fn parses<T, C>(
    parse: fn(&str) -> Result<T, garde::Error>,
) -> impl FnOnce(&String, &C) -> garde::Result {
    move |text, _| parse(text).map(drop)
}

pub(super) fn is_group<C>(group: &str, _: &C) -> garde::Result {
    let is_unknown = matches!(nix::unistd::Group::from_name(group), Ok(None));
    require(!is_unknown, group, "there is no such group", "a group of this host")
}

pub(super) fn is_loopback<C>(listen: &SocketAddr, _: &C) -> garde::Result {
    let reason = "is not a loopback address, and this socket has no transport security";
    require(listen.ip().is_loopback(), listen, reason, "127.0.0.1:PORT or [::1]:PORT")
}

pub(super) fn gives_all_rights<C>(listen: &SocketAddr, _: &C) -> garde::Result {
    Err(wrong(listen, "would give every user of this host all rights", "either listen or socket-access"))
}

pub(super) fn needs_address<C>(_: &str, _: &C) -> garde::Result {
    Err(wrong(
        "",
        "needs --address, so that other nodes can reach this one",
        "join together with address or behind-nat",
    ))
}

pub(super) fn are_few<C>(resolvers: &[IpAddr], _: &C) -> garde::Result {
    let all: Vec<_> = resolvers.iter().map(IpAddr::to_string).collect();
    require(all.len() <= SERVERS_MAX, all.join(", "), "are too many", &format!("at most {SERVERS_MAX}"))
}
