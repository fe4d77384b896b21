//! Checks an entry of the routing by itself. Pure.

use std::net::IpAddr;

use blixard_netd_api::PortSpec;
use blixard_netd_api::linked::is_linked;
use blixard_netd_api::routing::{Entry, MESH_INDEX_MAX, MESH_PREFIX, MeshIndex};
use blixard_netd_api::spec::validate_network_name;

/// Returns what is wrong, as a sentence that names the field.
pub fn entry(entry: &Entry) -> Result<(), String> {
    match entry {
        Entry::Mesh(mesh) => {
            index(mesh.index)?;
            hosts("range", &[mesh.range.into(), mesh.range6.into()])?;
            let is_aligned = mesh.range.to_bits() << MESH_PREFIX == 0 && mesh.range6.to_bits() << 64 == 0;
            require(is_aligned, "range: must be the first address of its prefix")?;
            let (vxlan, wireguard) = (mesh.vxlan_port, mesh.wireguard_port);
            require(vxlan != wireguard && vxlan.min(wireguard) > 0, "ports: must differ, and must not be 0")
        }
        Entry::Peer(peer) if is_linked(peer.endpoint) => index(peer.index),
        Entry::Peer(peer) => index(peer.index).and(hosts("endpoint", &[peer.endpoint])),
        Entry::Network(network) => {
            validate_network_name(&network.name)?;
            for subnet in &network.subnets {
                hosts("subnets", &[subnet.gateway])?;
                let bits = if subnet.gateway.is_ipv4() { 8..=32 } else { 8..=128 };
                require(bits.contains(&subnet.prefix), "subnets: a prefix is too short or too long")?;
            }
            network.allowed.iter().try_for_each(|access| {
                validate_network_name(&access.from).map_err(|problem| format!("allowed: {problem}"))?;
                require(
                    access.ports.iter().all(|ports| ports.first <= ports.last),
                    "allowed: a range of ports is empty",
                )
            })
        }
        Entry::Route(route) => index(route.peer).and(hosts("address", &[route.address])),
        Entry::Port(remote) => ports(&remote.port).and(hosts("targets", &remote.targets)),
        Entry::Service(service) => {
            hosts("address", &[service.address.into()])?;
            hosts("address6", service.address6.map(IpAddr::V6).as_slice())?;
            hosts("backends", &service.backends)?;
            hosts("draining", &service.draining)?;
            service.published.iter().try_for_each(ports)
        }
        Entry::Address(held) => {
            hosts("address", &[held.address])?;
            hosts("target", &[held.target])?;
            require(held.address.is_ipv4() == held.target.is_ipv4(), "target: has another IP version")
        }
    }
}

fn require(is_right: bool, problem: &str) -> Result<(), String> {
    if is_right { Ok(()) } else { Err(problem.into()) }
}

fn index(index: MeshIndex) -> Result<(), String> {
    if (1..=MESH_INDEX_MAX).contains(&index) {
        Ok(())
    } else {
        Err(format!("index: must be 1 to {MESH_INDEX_MAX}"))
    }
}

fn hosts(field: &str, addresses: &[IpAddr]) -> Result<(), String> {
    match addresses.iter().find(|a| a.is_unspecified() || a.is_multicast() || a.is_loopback()) {
        Some(address) => Err(format!("{field}: {address} is not an address that other hosts can reach")),
        None => Ok(()),
    }
}

fn ports(port: &PortSpec) -> Result<(), String> {
    let fits = |first: u16| {
        first > 0 && port.count.checked_sub(1).and_then(|more| first.checked_add(more)).is_some()
    };
    require(fits(port.host) && fits(port.nic), "ports: must be 1 to 65535")
}
