//! Published ports: which port of the host leads where, and who has it already. Pure, except for [`owner`].

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use blixard_netd_api::listening::Listening;
use blixard_netd_api::{NicId, NicSpec, PortSpec, Protocol};

use crate::firewall::{HostPort, Ports};

/// Most published ports of a nic.
pub const PORTS_MAX: usize = 16_384;

/// Returns the ports of a nic one by one.
///
/// # Errors
/// What is wrong, as a sentence that names the field.
pub fn of(spec: &NicSpec) -> Result<Ports, String> {
    leading_to(&spec.ports, &spec.addresses)
}

/// Returns ranges of ports one by one. They lead to the first of the `addresses` of each family.
///
/// # Errors
/// As [`of`].
pub fn leading_to(ranges: &[PortSpec], addresses: &[IpAddr]) -> Result<Ports, String> {
    let mut found = Ports::new();
    let count: usize = ranges.iter().map(|range| usize::from(range.count)).sum();
    if count > PORTS_MAX {
        return Err(format!("ports: at most {PORTS_MAX} are allowed"));
    }
    for range in ranges {
        let fits = |first: u16| first > 0 && first.checked_add(range.count.saturating_sub(1)).is_some();
        if range.count == 0 || !fits(range.host) || !fits(range.nic) {
            return Err(format!("ports: {}: ports must be between 1 and 65535", name(range, range.host)));
        }
        if range.address.is_some_and(|address| address.is_multicast()) {
            return Err(format!("ports: {}: not the address of a host", name(range, range.host)));
        }
        let mut leads = false;
        for host in [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)] {
            let address = range.address.unwrap_or(host);
            let Some(nic) = addresses.iter().find(|nic| nic.is_ipv4() == host.is_ipv4()) else {
                continue;
            };
            if address.is_ipv4() != host.is_ipv4() {
                continue;
            }
            leads = true;
            for offset in 0..range.count {
                let port = range.host.saturating_add(offset);
                let to = SocketAddr::new(*nic, range.nic.saturating_add(offset));
                let other = found.insert(HostPort { protocol: range.protocol, port, address }, to);
                if other.is_some_and(|other| other != to) {
                    return Err(format!("ports: {} is listed twice", name(range, port)));
                }
            }
        }
        if !leads {
            return Err(format!("ports: {}: the nic has no address of this kind", name(range, range.host)));
        }
    }
    Ok(found)
}

/// Finds a port that another nic has already.
pub fn clash<'a>(
    own: &NicId,
    ports: &Ports,
    published: &'a BTreeMap<NicId, Ports>,
) -> Option<(HostPort, &'a NicId)> {
    let others = published.iter().filter(|(id, _)| *id != own);
    others.into_iter().find_map(|(id, others)| {
        let meets = |port: &&HostPort| {
            let first = HostPort { address: Ipv4Addr::UNSPECIFIED.into(), ..**port };
            let same =
                others.range(first..).take_while(|(o, _)| (o.protocol, o.port) == (port.protocol, port.port));
            same.into_iter().any(|(other, _)| {
                let all = other.address.is_unspecified() || port.address.is_unspecified();
                other.address == port.address || (all && other.address.is_ipv4() == port.address.is_ipv4())
            })
        };
        ports.keys().find(meets).map(|port| (*port, id))
    })
}

/// Finds a port that was not published before, and on which a process of the host listens.
pub fn taken(
    ports: &Ports,
    before: Option<&Ports>,
    listening: &[Listening],
) -> Option<(HostPort, Listening)> {
    listening.iter().find_map(|socket| {
        let first =
            HostPort { protocol: socket.protocol, port: socket.port, address: Ipv4Addr::UNSPECIFIED.into() };
        let same =
            ports.range(first..).take_while(|(p, _)| (p.protocol, p.port) == (socket.protocol, socket.port));
        let mut new =
            same.map(|(port, _)| *port).filter(|port| before.is_none_or(|all| !all.contains_key(port)));
        new.find(|port| socket.takes(port.protocol, Some(port.address), port.port))
            .map(|port| (port, *socket))
    })
}

/// Names a port as people do: `8080/tcp`, `127.0.0.1:53/udp`.
pub fn show(port: &HostPort) -> String {
    let protocol = protocol_name(port.protocol);
    match port.address {
        address if address.is_unspecified() => format!("{}/{protocol}", port.port),
        address => format!("{}/{protocol}", SocketAddr::new(address, port.port)),
    }
}

/// Says that a process of the host listens on a port, and what to do.
pub fn taken_by(port: &HostPort, socket: &Listening) -> String {
    let (port, owner) = (show(port), owner(socket));
    format!("the port {port} of the host is taken by {owner}; stop it, or publish another port")
}

/// Names the owner of a socket by its user. Another user's processes are hidden from netd.
pub fn owner(socket: &Listening) -> String {
    match nix::unistd::User::from_uid(socket.uid.into()) {
        Ok(Some(user)) => format!("a process of the user {}", user.name),
        _ => format!("a process of the user with the number {}", socket.uid),
    }
}

fn name(range: &PortSpec, port: u16) -> String {
    let address = range.address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    show(&HostPort { protocol: range.protocol, port, address })
}

/// The name of a protocol in lower case.
pub fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(ports: &[(Option<&str>, u16, u16, u16)]) -> NicSpec {
        let port = |(address, host, nic, count): &(Option<&str>, u16, u16, u16)| PortSpec {
            protocol: Protocol::Tcp,
            address: address.map(|address| address.parse().unwrap()),
            host: *host,
            nic: *nic,
            count: *count,
        };
        NicSpec {
            id: "bxv0123456789-0".parse().unwrap(),
            network: "a".into(),
            mac: blixard_vmm_api::config::MacAddr([2; 6]),
            addresses: vec!["10.88.0.11".parse().unwrap(), "fd88::11".parse().unwrap()],
            ports: ports.iter().map(port).collect(),
            outbound: Default::default(),
            standby: false,
        }
    }

    #[test]
    fn a_range_of_ports_is_mapped_one_to_one_for_each_family() {
        let ports = of(&spec(&[(None, 8000, 80, 3)])).unwrap();
        assert_eq!(ports.len(), 6);
        let last = HostPort { protocol: Protocol::Tcp, port: 8002, address: "::".parse().unwrap() };
        assert_eq!(ports.get(&last), Some(&"[fd88::11]:82".parse().unwrap()));
        assert_eq!(of(&spec(&[(Some("127.0.0.1"), 1, 65535, 1)])).unwrap().len(), 1);
        let v4 = of(&spec(&[(Some("0.0.0.0"), 80, 80, 1)])).unwrap();
        assert!(v4.len() == 1 && v4.keys().all(|port| port.address.is_ipv4()), "{v4:?}");
    }

    #[test]
    fn invalid_port_mappings_are_refused_by_field() {
        for (ports, problem) in [
            (vec![(None, 0, 80, 1)], "between 1 and 65535"),
            (vec![(None, 80, 80, 0)], "between 1 and 65535"),
            (vec![(None, 65535, 80, 2)], "between 1 and 65535"),
            (vec![(Some("224.0.0.1"), 80, 80, 1)], "224.0.0.1:80/tcp"),
            (vec![(None, 80, 80, 1), (None, 79, 90, 2)], "80/tcp is listed twice"),
            (vec![(None, 1, 1, 20_000)], "at most"),
        ] {
            let refused = of(&spec(&ports)).unwrap_err();
            assert!(refused.starts_with("ports: ") && refused.contains(problem), "{refused}");
        }
    }

    #[test]
    fn published_ports_conflict_if_their_addresses_overlap() {
        let mine = of(&spec(&[(Some("192.0.2.1"), 80, 80, 1)])).unwrap();
        let (own, other): (NicId, NicId) =
            ("bxv0000000001-0".parse().unwrap(), "bxv0000000002-0".parse().unwrap());
        let clashes = |address, port| {
            let published = [(other.clone(), of(&spec(&[(address, port, 1, 1)])).unwrap())].into();
            clash(&own, &mine, &published).is_some()
        };
        assert!(clashes(None, 80) && clashes(Some("0.0.0.0"), 80) && clashes(Some("192.0.2.1"), 80));
        assert!(!clashes(None, 81) && !clashes(Some("192.0.2.2"), 80) && !clashes(Some("::"), 80));
    }

    #[test]
    fn a_port_that_is_already_published_is_not_checked_again() {
        let ports = of(&spec(&[(None, 80, 80, 1)])).unwrap();
        let socket = Listening { protocol: Protocol::Tcp, address: "::".parse().unwrap(), port: 80, uid: 0 };
        assert!(taken(&ports, None, &[socket]).is_some());
        assert!(taken(&ports, Some(&ports), &[socket]).is_none());
        assert!(taken(&ports, None, &[Listening { protocol: Protocol::Udp, ..socket }]).is_none());
        assert_eq!(owner(&socket), "a process of the user root");
    }
}
