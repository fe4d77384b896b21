//! An example of the packet filter, with which a host can be checked before it has a VM.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use blixard_netd_api::Protocol;
use blixard_vmm_api::config::MacAddr;

use crate::firewall::{Firewall, HostPort, NetworkRules, NicRules, Ports};

/// A network with a nic that publishes ports, and one on the bridge. Its elements and rules are of all kinds
/// that occur.
pub fn example() -> Firewall {
    let addresses = |host: u8| {
        let v6 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host.into());
        [IpAddr::from(Ipv4Addr::new(192, 0, 2, host)), v6.into()]
    };
    let mut example = Firewall::default();
    let network =
        NetworkRules { group: 77, outbound: true, gateways: addresses(1).into(), ..NetworkRules::default() };
    example.networks.insert("bx-example".into(), network);
    let port = |address| HostPort { protocol: Protocol::Tcp, port: 80, address };
    let everywhere = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()];
    let ports = everywhere.into_iter().chain(addresses(3)).zip(addresses(2).into_iter().cycle());
    let ports: Ports = ports.map(|(host, nic)| (port(host), SocketAddr::new(nic, 80))).collect();
    example.published.extend("bxv0000000001-0".parse().map(|id| (id, ports)));
    let nic = NicRules { mac: MacAddr([0x52, 0x54, 0, 0, 0, 1]), addresses: addresses(4).into() };
    example.bridged.extend("bxv0000000002-0".parse().map(|id| (id, nic)));
    example
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_has_nics_and_ports() {
        let example = example();
        assert_eq!((example.networks.len(), example.bridged.len()), (1, 1));
        assert_eq!(example.published.values().map(Ports::len).sum::<usize>(), 4);
        assert!(example.ruleset(&[]).contains("bxv0000000001-0"));
    }
}
