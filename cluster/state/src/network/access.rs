//! Permissions of networks that are limited to ports. They are stored apart from full permissions, so that a
//! program which does not know them sees no permission at all.

use blixard_api::outbound::Ports;
use blixard_netd_api::Protocol;
use blixard_netd_api::routing::{Access, PortRange};

use super::apply::ALLOWED_MAX;
use crate::{Answer, NetworkRecord, NetworkRefusal, Outcome, State};

/// Most ranges of ports in all permissions of a network together. Plans list them all.
pub const PORT_RANGES_MAX: usize = 256;

impl NetworkRecord {
    /// The other networks whose VMs may reach this one, at all ports or at some.
    pub fn callers(&self) -> impl Iterator<Item = &String> {
        self.allowed.iter().chain(self.allowed_ports.keys())
    }

    /// Whether a network is among its [`Self::callers`].
    pub fn is_open_to(&self, network: &str) -> bool {
        self.allowed.contains(network) || self.allowed_ports.contains_key(network)
    }
}

impl State {
    /// All permissions to reach a network, with the names in plans.
    pub fn access_to(&self, network: &NetworkRecord) -> Vec<Access> {
        let range = |&Ports { is_udp, first, last }: &Ports| PortRange {
            protocol: if is_udp { Protocol::Udp } else { Protocol::Tcp },
            first,
            last,
        };
        let access = |name: &String| {
            let ports = network.allowed_ports.get(name).into_iter().flatten().map(range).collect();
            Some(Access { from: self.network(name)?.plan_name().to_owned(), ports })
        };
        network.callers().filter_map(access).collect()
    }

    pub(super) fn allow_ports(&mut self, name: &str, from: &str, ports: &[Ports], allowed: bool) -> Outcome {
        let known = self.known_network(name)?;
        if allowed {
            self.known_network(from)?;
        }
        if from == name {
            return Err(NetworkRefusal::OwnPorts.into());
        }
        if known.allowed.contains(from) {
            return Err(NetworkRefusal::AllPorts(from.to_owned()).into());
        }
        let mut network = known.as_ref().clone();
        let before = network.allowed_ports.remove(from).unwrap_or_default();
        let after = if allowed {
            merged([before.as_slice(), ports].concat())
        } else {
            ports.iter().fold(before, without)
        };
        // For netd, an empty list means all ports.
        if !after.is_empty() {
            network.allowed_ports.insert(from.to_owned(), after);
        }
        if network.callers().count() > ALLOWED_MAX {
            return Err(NetworkRefusal::TooMany(ALLOWED_MAX).into());
        }
        if network.allowed_ports.values().flatten().count() > PORT_RANGES_MAX {
            return Err(NetworkRefusal::TooManyRanges(PORT_RANGES_MAX).into());
        }
        if network == *known {
            return Ok(Answer::Network(known));
        }
        self.touch_plans_with(name);
        Ok(Answer::Network(self.networks.put(network)))
    }
}

/// The ports of a permission in a plan.
pub(crate) fn ports(access: &Access) -> Vec<Ports> {
    let ports =
        |it: &PortRange| Ports { is_udp: it.protocol == Protocol::Udp, first: it.first, last: it.last };
    access.ports.iter().map(ports).collect()
}

/// The ports that both lists have.
pub(crate) fn common(ours: &[Ports], theirs: &[Ports]) -> Vec<Ports> {
    let only_ours = theirs.iter().fold(ours.to_vec(), without);
    only_ours.iter().fold(ours.to_vec(), without)
}

/// The same ports in order, and in as few ranges as possible.
fn merged(mut all: Vec<Ports>) -> Vec<Ports> {
    all.sort_unstable();
    all.dedup_by(|next, kept| {
        let joins = next.is_udp == kept.is_udp && next.first <= kept.last.saturating_add(1);
        if joins {
            kept.last = kept.last.max(next.last);
        }
        joins
    });
    all
}

fn without(all: Vec<Ports>, gone: &Ports) -> Vec<Ports> {
    let rest = |ports: Ports| {
        if !ports.overlap(*gone) {
            return [Some(ports), None];
        }
        let below = (ports.first < gone.first).then(|| Ports { last: gone.first - 1, ..ports });
        [below, (gone.last < ports.last).then(|| Ports { first: gone.last + 1, ..ports })]
    };
    all.into_iter().flat_map(rest).flatten().collect()
}
