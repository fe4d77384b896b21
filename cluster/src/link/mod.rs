//! The node's part in connecting hosts behind NAT. `blixard-link` carries the traffic.
//!
//! * [`directory`]: what links must know about the cluster
//! * [`key`]: the key of this host's link
//! * [`reach`]: finds out whether a joining host is behind NAT

pub mod directory;
pub mod key;
pub mod reach;
