//! The kernel's table of connections, by netlink (linux/netfilter/nfnetlink_conntrack.h).
//!
//! When the first datagram of a sender arrives at a published port, the kernel notes in this table where it
//! goes. All others go there too, until the sender pauses for 30 seconds. So when a port changes, netd
//! removes such entries. TCP does not need this, because each connection gets an entry of its own.
//!
//! The table also notes whose addresses are translated. A connection that began while another program had
//! removed the packet filter would never get an answer, because its packets keep the address of the guest.
//! netd removes its entry, so that the next packet creates a correct one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use blixard_netd_api::Protocol;
use nix::libc::{AF_INET, AF_INET6};

use crate::datagram::Buffer;
use crate::firewall::{HostPort, Ports};
use crate::generation::connect;
use crate::mesh::Marks;
use crate::message::{
    self, ALL, END, FAMILY_HEADER, Message, NESTED, attribute, error_of, messages, request,
};

/// Subsystem ctnetlink in the high byte, the message in the low one.
pub const ENTRY: u16 = 1 << 8;
pub const GET: u16 = 1 << 8 | 1;
pub const DELETE: u16 = 1 << 8 | 2;
/// Attributes of an entry: CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, CTA_STATUS, CTA_MARK, CTA_ID, CTA_ZONE.
pub const SENT: u16 = 1;
pub const ANSWER: u16 = 2;
pub const STATUS: u16 = 3;
pub const MARK: u16 = 8;
const ID: u16 = 12;
pub const ZONE: u16 = 18;
/// CTA_STATUS_MASK: which bits of the status select entries. Linux 5.14 ignores it and lists all.
const STATUS_MASK: u16 = 26;
/// CTA_FILTER, with CTA_FILTER_ORIG_FLAGS. The flag selects entries by the number of their protocol.
const SELECT: u16 = 25;
const SELECT_FLAGS: u16 = 1;
const BY_PROTOCOL: u32 = 1 << 3;
/// Attributes of a direction: CTA_TUPLE_IP, CTA_TUPLE_PROTO.
pub const ADDRESSES: u16 = 1;
pub const TRANSPORT: u16 = 2;
/// CTA_PROTO_NUM, CTA_PROTO_SRC_PORT, CTA_PROTO_DST_PORT.
pub const NUMBER: u16 = 1;
pub const FROM_PORT: u16 = 2;
pub const TO_PORT: u16 = 3;
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
/// IPS_SEEN_REPLY.
pub const ANSWERED: u32 = 1 << 1;

/// What one port sends to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// Who sends.
    pub from: SocketAddr,
    /// Where the sender sends it.
    pub to: SocketAddr,
    /// Who gets it and answers.
    pub answers: SocketAddr,
    /// Where the answers go.
    pub back: SocketAddr,
    /// Whether there was an answer.
    is_answered: bool,
    /// Absent for other protocols than TCP and UDP.
    protocol: Option<Protocol>,
    /// The mark of its entry.
    pub mark: u32,
}

impl Flow {
    fn read(entry: Message<'_>) -> Option<Self> {
        let attributes = entry.content.get(FAMILY_HEADER..)?;
        let (sent, answer) = (attribute(attributes, SENT)?, attribute(attributes, ANSWER)?);
        let status = attribute(attributes, STATUS).and_then(|status| status.first_chunk());
        let mark = attribute(attributes, MARK).and_then(|mark| mark.first_chunk());
        Some(Self {
            mark: mark.map_or(0, |mark| u32::from_be_bytes(*mark)),
            from: end(sent, false)?,
            to: end(sent, true)?,
            answers: end(answer, false)?,
            back: end(answer, true)?,
            is_answered: status.is_some_and(|status| u32::from_be_bytes(*status) & ANSWERED != 0),
            protocol: match attribute(attribute(sent, TRANSPORT)?, NUMBER)? {
                [TCP] => Some(Protocol::Tcp),
                [UDP] => Some(Protocol::Udp),
                _ => None,
            },
        })
    }

    /// The published ports that it would use: that of its address, and that of all addresses.
    pub fn host_ports(self) -> impl Iterator<Item = HostPort> {
        let any: IpAddr =
            if self.to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let port = move |address| Some(HostPort { protocol: self.protocol?, port: self.to.port(), address });
        [self.to.ip(), any].into_iter().filter_map(port)
    }

    /// Whether it waits in vain for an answer, because the packet filter was missing when it began.
    fn is_lost(
        self,
        ports: &Ports,
        leaves_cluster: impl Fn(IpAddr, IpAddr) -> bool,
        is_own: impl Fn(IpAddr) -> bool,
    ) -> bool {
        let is_translated = (self.from, self.to) != (self.back, self.answers);
        !self.is_answered
            && ((!is_translated && leaves_cluster(self.from.ip(), self.to.ip()))
                || (self.protocol == Some(Protocol::Udp) && self.is_old(&Ports::new(), ports, is_own)))
    }

    /// Whether it goes somewhere else than `now` says. `before` are ports that led to a nic until now.
    fn is_old(self, before: &Ports, now: &Ports, is_own: impl Fn(IpAddr) -> bool) -> bool {
        let leads = |ports: &Ports| self.host_ports().find_map(|port| ports.get(&port)).copied();
        match (leads(now), leads(before)) {
            // Guests and the host itself may use the same port of other computers.
            (Some(nic), _) => self.answers != nic && is_own(self.to.ip()),
            (None, Some(nic)) => self.answers == nic,
            (None, None) => false,
        }
    }
}

/// The receiver or sender of one direction.
pub fn end(direction: &[u8], receiver: bool) -> Option<SocketAddr> {
    let addresses = attribute(direction, ADDRESSES)?;
    // CTA_IP_V4_SRC, CTA_IP_V4_DST, CTA_IP_V6_SRC, CTA_IP_V6_DST.
    let (v4, v6, port) = if receiver { (2, 4, TO_PORT) } else { (1, 3, FROM_PORT) };
    let address = match (attribute(addresses, v4), attribute(addresses, v6)) {
        (Some(v4), _) => IpAddr::from(*v4.first_chunk::<4>()?),
        (_, Some(v6)) => IpAddr::from(*v6.first_chunk::<16>()?),
        _ => return None,
    };
    // Protocols such as ICMP have no ports.
    let port = attribute(attribute(direction, TRANSPORT)?, port).and_then(|port| port.first_chunk());
    Some(SocketAddr::new(address, port.map_or(0, |port| u16::from_be_bytes(*port))))
}

/// Removes the entries of senders whose datagrams do not go where the published ports lead now. `before` are
/// the ports before the change, and `now` those after it. `is_own` tells whether an address belongs to the
/// host.
///
/// # Errors
/// The system's error.
pub fn forget(before: &Ports, now: &Ports, marks: Marks, is_own: impl Fn(IpAddr) -> bool) -> io::Result<()> {
    // A diverted flow reaches this host's ports through another host, and has another entry for that.
    forget_where(Selection::Datagrams, |flow| {
        marks.host(flow.mark).is_none() && flow.is_old(before, now, &is_own)
    })
}

/// Removes the entries of connections that wait in vain for an answer, because they began while the packet
/// filter was missing. `ports` are all published ports. `leaves_cluster` tells whether a sender is a guest
/// and its receiver is outside. `is_own` tells whether an address belongs to the host.
///
/// # Errors
/// The system's error.
pub fn forget_lost(
    ports: &Ports,
    leaves_cluster: impl Fn(IpAddr, IpAddr) -> bool,
    is_own: impl Fn(IpAddr) -> bool,
) -> io::Result<()> {
    forget_where(Selection::Unanswered, |flow| flow.is_lost(ports, &leaves_cluster, &is_own))
}

/// Which entries the kernel lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// Those of UDP.
    Datagrams,
    /// Those without a reply.
    Unanswered,
    /// All.
    All,
}

/// Removes the selected entries for which `is_old` holds.
///
/// # Errors
/// The system's error.
pub fn forget_where(selection: Selection, is_old: impl Fn(Flow) -> bool) -> io::Result<()> {
    let attributes = match selection {
        Selection::Datagrams => {
            let protocol = message::encode(NESTED | TRANSPORT, &message::encode(NUMBER, &[UDP]));
            let selected = message::encode(SELECT_FLAGS, &BY_PROTOCOL.to_ne_bytes());
            [message::encode(NESTED | SENT, &protocol), message::encode(NESTED | SELECT, &selected)]
        }
        Selection::Unanswered => [
            message::encode(STATUS, &0_u32.to_be_bytes()),
            message::encode(STATUS_MASK, &ANSWERED.to_be_bytes()),
        ],
        Selection::All => Default::default(),
    };
    let is_old = |flow: Flow| !(selection == Selection::Unanswered && flow.is_answered) && is_old(flow);
    for family in [AF_INET, AF_INET6] {
        forget_of(u8::try_from(family).unwrap_or_default(), &attributes.concat(), is_old)?;
    }
    Ok(())
}

/// Removes entries. `selection` are attributes that say which ones the kernel lists.
fn forget_of(family: u8, selection: &[u8], is_old: impl Fn(Flow) -> bool) -> io::Result<()> {
    let (list, delete) = (connect()?, connect()?);
    list.send(&request(GET, ALL, 0, family, selection), 0)?;
    let mut buffer = Buffer::default();
    loop {
        // The kernel writes the next part while this one is read, so there is nothing to wait for.
        for entry in messages(buffer.receive(&list)?) {
            if END.contains(&entry.kind) {
                return error_of(entry);
            }
            if entry.kind == ENTRY && Flow::read(entry).is_some_and(&is_old) {
                let attributes = entry.content.get(FAMILY_HEADER..).unwrap_or_default();
                let kept = [(NESTED | SENT, SENT), (ID, ID), (ZONE, ZONE)];
                let kept =
                    kept.iter().filter_map(|(kind, known)| Some((*kind, attribute(attributes, *known)?)));
                let kept: Vec<u8> = kept.flat_map(|(kind, value)| message::encode(kind, value)).collect();
                delete.send(&request(DELETE, 0, 0, family, &kept), 0)?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_with_a_changed_destination_are_deleted() {
        let ports = |ports: &[(&str, &str)]| -> Ports {
            let port = |(host, nic): &(&str, &str)| {
                let host: SocketAddr = host.parse().unwrap();
                (
                    HostPort { protocol: Protocol::Udp, port: host.port(), address: host.ip() },
                    nic.parse().unwrap(),
                )
            };
            ports.iter().map(port).collect()
        };
        let before = ports(&[("0.0.0.0:53", "10.88.0.11:53"), ("0.0.0.0:54", "10.88.0.11:54")]);
        let now = ports(&[("0.0.0.0:53", "10.88.0.12:53"), ("192.0.2.1:55", "10.88.0.12:55")]);
        for (to, answers, old) in [
            ("192.0.2.1:53", "10.88.0.11:53", true),
            ("192.0.2.1:53", "10.88.0.12:53", false),
            ("192.0.2.1:53", "192.0.2.1:53", true),
            ("198.51.100.7:53", "198.51.100.7:53", false),
            ("192.0.2.1:54", "10.88.0.11:54", true),
            ("192.0.2.1:54", "192.0.2.1:54", false),
            ("192.0.2.1:55", "192.0.2.1:55", true),
            ("192.0.2.1:56", "10.88.0.11:56", false),
        ] {
            let from = "192.0.2.9:4000".parse().unwrap();
            let (to, answers) = (to.parse().unwrap(), answers.parse().unwrap());
            let flow = Flow {
                from,
                to,
                answers,
                back: from,
                is_answered: true,
                protocol: Some(Protocol::Udp),
                mark: 0,
            };
            let is_own = |address| address == IpAddr::from([192, 0, 2, 1]);
            assert_eq!(flow.is_old(&before, &now, is_own), old, "{to} {answers}");
        }
    }
}
