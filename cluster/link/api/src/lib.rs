//! What a node tells `blixard-link`, and what that reports. Each [`Request`] gets one [`Report`].
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

pub use blixard_netd_api::linked::{DIRECT_PORT, LOCAL_PORT, RELAY_PORT, address_of};
use serde::{Deserialize, Serialize};

/// A public key (Ed25519), by which links know each other.
pub type Key = [u8; 32];

/// The seed of a link's private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Seed(pub [u8; 32]);

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The key of its link.
    pub key: Key,
    /// The address of its node. Absent: it is behind NAT.
    pub address: Option<SocketAddr>,
    /// Whether its link runs a relay.
    pub relays: bool,
}

/// What all links of a cluster must know.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// The nodes, by their numbers.
    pub members: BTreeMap<u64, Member>,
    /// The UDP port at which each host takes the packets of VMs, once the cluster has tunnels.
    pub tunnel_port: Option<u16>,
}

impl Directory {
    /// The addresses of the hosts that run a relay.
    pub fn relays(&self) -> impl Iterator<Item = IpAddr> {
        let relays = self.members.values().filter(|member| member.relays);
        relays.filter_map(|member| Some(member.address?.ip().to_canonical()))
    }
}

/// What the link of one host must do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The number of this host's node.
    pub node: u64,
    /// The seed of this link's key.
    pub seed: Seed,
    /// Where this host's node takes the connections of other nodes.
    pub listener: SocketAddr,
    /// The cluster.
    pub directory: Directory,
}

/// A request of the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Replaces the plan. The link keeps it when the node disconnects.
    Follow(Box<Plan>),
    /// Changes nothing.
    Report,
    /// Ends the link, because the cluster has no host behind NAT any more.
    End,
}

/// The way that packets take to another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Path {
    /// UDP between the two hosts.
    Direct,
    /// Through a relay.
    Relayed,
}

/// The state of a link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The paths to the nodes with which it has a connection.
    pub paths: BTreeMap<u64, Path>,
    /// Why it cannot follow a part of its plan.
    pub problems: Vec<String>,
}
