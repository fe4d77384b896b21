//! Which entries of the table of connections are wrong after frontends have changed. Pure.
//!
//! Datagrams and repeated first packets would keep going to a VM that has left. An established TCP connection
//! ends by itself, so it stays as long as its frontend's address does.

use std::collections::BTreeSet;
use std::net::IpAddr;

use blixard_netd_api::Protocol;

use super::frontend::{Frontend, Target};
use super::state::{Frontends, Outcome};
use crate::connections::Flow;

impl Outcome {
    /// Whether a frontend is new or gone, or has lost a backend.
    pub fn redirects(&self) -> bool {
        let only_grows = |(frontend, old): (&Frontend, &Target)| {
            self.now.get(frontend).is_some_and(|now| old.port == now.port && old.kept.is_subset(&now.kept))
        };
        // The host has refused earlier connections to a new TCP port, which leaves no entries.
        let is_tcp = |frontend: &Frontend| frontend.port().is_some_and(|port| port.protocol == Protocol::Tcp);
        !self.before.iter().all(only_grows)
            || self.now.keys().any(|new| !is_tcp(new) && !self.before.contains_key(new))
    }

    /// The addresses that are gone, or belong to another VM or service now.
    pub fn ended(&self) -> BTreeSet<IpAddr> {
        let has_ended = |(frontend, old): &(&Frontend, &Target)| {
            self.now.get(*frontend).is_none_or(|now| now.address != old.address)
        };
        self.before.iter().filter(has_ended).filter_map(|(frontend, _)| frontend.address()).collect()
    }
}

/// Where the frontend leads to which a connection goes. `is_own` tells whether its address is the host's.
pub fn target(frontends: &Frontends, flow: Flow, is_own: bool) -> Option<&Target> {
    let ports = flow.host_ports().filter(|_| is_own).map(Frontend::Port);
    let addresses = [Frontend::Service(flow.to.ip()), Frontend::Pool(flow.to.ip())];
    addresses.into_iter().chain(ports).find_map(|frontend| frontends.get(&frontend))
}
