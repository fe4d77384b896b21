//! The node's part in connecting hosts behind NAT. `blixard-link` carries the traffic.
//!
//! * [`directory`]: what links must know about the cluster
//! * [`key`]: the key of this host's link
//! * [`reach`]: finds out whether a joining host is behind NAT

pub mod directory;
pub mod key;
pub mod reach;

/// Whether a link can connect to a node that listens at this address. It calls from an IPv4 address.
pub fn reaches(bind: std::net::SocketAddr) -> bool {
    bind.is_ipv4() || bind.ip().is_unspecified()
}
