//! The zones of nodes, by which services and copies of images choose what is near.

use std::fmt;

use blixard_api::placement::Scope;

use crate::{NodeId, NodeRecord, State};

/// The labels `datacenter` and `zone` of a node. Nodes without them share one zone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Zone<'a> {
    datacenter: Option<&'a str>,
    zone: Option<&'a str>,
}

impl fmt::Display for Zone<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.zone, self.datacenter) {
            (Some(zone), Some(datacenter)) => write!(f, "zone {zone} of datacenter {datacenter}"),
            (Some(zone), None) => write!(f, "zone {zone}"),
            (None, Some(datacenter)) => write!(f, "datacenter {datacenter}"),
            (None, None) => f.write_str("the zone of nodes without a label `zone`"),
        }
    }
}

impl NodeRecord {
    /// Its zone, by [`Self::all_labels`].
    pub fn zone(&self) -> Zone<'_> {
        let label = |scope: Scope| {
            self.offer.policy.labels.get(scope.name()).or(self.labels.get(scope.name())).map(String::as_str)
        };
        Zone { datacenter: label(Scope::Datacenter), zone: label(Scope::Zone) }
    }
}

impl State {
    /// Whether two nodes are in the same zone.
    pub fn share_zone(&self, one: NodeId, other: NodeId) -> bool {
        self.node(one).map(|node| node.zone()) == self.node(other).map(|node| node.zone())
    }
}
