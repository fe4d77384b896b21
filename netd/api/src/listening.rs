//! The listening sockets of the host, whose ports cannot be published. [`parse`] is pure.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use crate::spec::{PortSpec, Protocol};

/// State of a listening TCP socket (`TCP_LISTEN` in net/tcp_states.h).
const LISTEN: &str = "0A";
/// State of a UDP socket without a peer (`TCP_CLOSE`).
const UNCONNECTED: &str = "07";

/// The kernel's tables of sockets.
const TABLES: [(&str, Protocol); 4] =
    [("tcp", Protocol::Tcp), ("tcp6", Protocol::Tcp), ("udp", Protocol::Udp), ("udp6", Protocol::Udp)];

/// A socket that waits for connections or datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listening {
    /// Protocol.
    pub protocol: Protocol,
    /// Address on which it listens; unspecified for all.
    pub address: IpAddr,
    /// Its port.
    pub port: u16,
    /// User that opened it.
    pub uid: u32,
}

impl Listening {
    /// Whether the socket takes packets that are meant for a port of the host. A socket on all IPv6 addresses
    /// usually takes those of IPv4, too.
    pub fn takes(&self, protocol: Protocol, address: Option<IpAddr>, port: u16) -> bool {
        let same = |other: IpAddr| {
            let all = self.address.is_unspecified() || other.is_unspecified();
            let family = self.address.is_ipv4() == other.is_ipv4();
            self.address == other || (all && family) || self.address == IpAddr::V6(Ipv6Addr::UNSPECIFIED)
        };
        self.protocol == protocol && self.port == port && address.is_none_or(same)
    }

    /// Whether the socket takes packets for one of the published ports. Returns the first such port.
    pub fn taken(&self, ports: &PortSpec) -> Option<u16> {
        let last = ports.host.saturating_add(ports.count.saturating_sub(1));
        let inside = (ports.host..=last).contains(&self.port);
        (inside && self.takes(ports.protocol, ports.address, self.port)).then_some(self.port)
    }
}

/// Parses one of the kernel's tables: `/proc/net/tcp`, `tcp6`, `udp` or `udp6`. Skips lines of another form.
pub fn parse(table: &str, protocol: Protocol) -> impl Iterator<Item = Listening> {
    table.lines().filter_map(move |line| {
        // sl, local address, remote address, state, queues, timer, retransmissions, uid
        let mut fields = line.split_ascii_whitespace();
        let (address, port) = fields.nth(1)?.split_once(':')?;
        let state = fields.nth(1)?;
        let uid = fields.nth(3)?.parse().ok()?;
        let waits = state == if protocol == Protocol::Tcp { LISTEN } else { UNCONNECTED };
        let port = u16::from_str_radix(port, 16).ok()?;
        waits.then_some(Listening { protocol, address: parse_address(address)?, port, uid })
    })
}

/// Parses an address as the kernel prints it: words of 32 bits in the byte order of the processor.
fn parse_address(text: &str) -> Option<IpAddr> {
    let word = |at: usize| u32::from_str_radix(text.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    match text.len() {
        8 => Some(Ipv4Addr::from(word(0)?).into()),
        32 => {
            let mut bytes = [0; 16];
            for (index, part) in bytes.as_chunks_mut::<4>().0.iter_mut().enumerate() {
                *part = word(index * 8)?;
            }
            Some(Ipv6Addr::from(bytes).to_canonical())
        }
        _ => None,
    }
}

/// Reads which sockets listen in the network namespace of the calling thread.
///
/// # Errors
/// The system's error.
pub fn read() -> io::Result<Vec<Listening>> {
    let mut found = Vec::new();
    for (name, protocol) in TABLES {
        match std::fs::read_to_string(Path::new("/proc/thread-self/net").join(name)) {
            Ok(table) => found.extend(parse(&table, protocol)),
            // A kernel without IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && name.ends_with('6') => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TCP: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1538 00000000:0000 0A 00000000:00000000 00:00000000 00000000   113        0 21549 1 ffff 100 0 0 10 0
   1: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 19024 1 ffff 100 0 0 10 0
   2: 0202000A:0016 0102000A:D431 01 00000000:00000000 02:0009B2A5 00000000     0        0 30612 4 ffff 20 4 29 10 -1
   3: nonsense\n";
    const TCP6: &str = "   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000    33        0 1 1 f 100 0 0 10 0
   1: B80D0120000000000000000001000000:1F90 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000  1000        0 1 1 f 100 0 0 10 0\n";

    fn all() -> Vec<Listening> {
        parse(TCP, Protocol::Tcp).chain(parse(TCP6, Protocol::Tcp)).collect()
    }

    #[test]
    fn listening_sockets_are_read_from_the_tables_of_the_kernel() {
        let found: Vec<(String, u16, u32)> =
            all().iter().map(|l| (l.address.to_string(), l.port, l.uid)).collect();
        let expected =
            [("127.0.0.1", 5432, 113), ("0.0.0.0", 22, 0), ("::", 80, 33), ("2001:db8::1", 8080, 1000)];
        assert_eq!(found, expected.map(|(address, port, uid)| (address.to_owned(), port, uid)));
    }

    #[test]
    fn a_port_is_taken_if_the_addresses_overlap() {
        let taken = |address: Option<&str>, port| {
            let address = address.map(|a| a.parse().unwrap());
            all().iter().any(|l| l.takes(Protocol::Tcp, address, port))
        };
        for (address, port, expected) in [
            (None, 5432, true),
            (Some("127.0.0.1"), 5432, true),
            (Some("0.0.0.0"), 5432, true),
            (Some("192.0.2.1"), 5432, false),
            (Some("192.0.2.1"), 22, true),
            (Some("::"), 22, false),
            (Some("192.0.2.1"), 80, true),
            (Some("::1"), 80, true),
            (None, 81, false),
        ] {
            assert_eq!(taken(address, port), expected, "{address:?} {port}");
        }
    }

    #[test]
    fn a_range_is_taken_if_one_of_its_ports_is() {
        let range = |host, count| PortSpec { protocol: Protocol::Tcp, address: None, host, nic: 1, count };
        let taken = |ports: &PortSpec| all().iter().find_map(|l| l.taken(ports));
        assert_eq!(taken(&range(70, 11)), Some(80));
        assert_eq!(taken(&range(70, 10)), None);
        assert_eq!(taken(&range(65535, 9)), None);
        let udp = PortSpec { protocol: Protocol::Udp, ..range(80, 1) };
        assert_eq!(taken(&udp), None);
    }
}
