//! The names and addresses by which netd recognises its own interfaces.

use std::hash::Hasher;
use std::net::IpAddr;

use blixard_netd_api::NicId;
use blixard_netd_api::spec::INTERFACE_PREFIX;
use blixard_vmm_api::config::MacAddr;

use crate::interface::{Address, Link, LinkKind};

/// The name of the VXLAN device.
pub const VXLAN: &str = blixard_netd_api::routing::VXLAN_DEVICE;
/// The name of the WireGuard device.
pub const WIREGUARD: &str = "bxw";
/// Routes with shorter prefixes are default routes: some VPNs split theirs in two or more.
pub(crate) const PREFIX_MIN: u8 = 5;

pub(crate) fn is_link_local(address: &Address) -> bool {
    match address.subnet.gateway {
        IpAddr::V4(_) => false,
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// The hardware address of a network's bridge. It is locally administered, and the same on every node and
/// after every repair, so that a guest's neighbour entry for its gateway stays valid. The low bytes are
/// FNV-1a of the name.
pub(crate) fn bridge_mac(network: &str) -> MacAddr {
    let [a, b, c, d, e, ..] = fnv(network).to_le_bytes();
    MacAddr([0x02, a, b, c, d, e])
}

pub(crate) fn fnv(text: &str) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(text.as_bytes());
    hasher.finish()
}

/// The name of the network, if this interface is a network's bridge.
pub(crate) fn network_name(link: &Link) -> Option<&str> {
    let rest = link.name.strip_prefix(INTERFACE_PREFIX)?.strip_prefix('-')?;
    (link.kind == LinkKind::Bridge).then_some(rest)
}

/// The id of the nic, if this interface is a nic's TAP.
pub(crate) fn nic_id(link: &Link) -> Option<NicId> {
    if link.kind == LinkKind::Tun { link.name.parse().ok() } else { None }
}
