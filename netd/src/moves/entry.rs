//! An entry of the kernel's table of connections, and its netlink attributes
//! (linux/netfilter/nfnetlink_conntrack.h). Pure.

use std::net::{IpAddr, SocketAddr};

use blixard_netd_api::Protocol;

use crate::connections::{
    ADDRESSES, ANSWER, ANSWERED, FROM_PORT, MARK, NUMBER, SENT, STATUS, TCP, TO_PORT, TRANSPORT, UDP, ZONE,
    end,
};
use crate::message::{NESTED, attribute, encode};

/// CTA_PROTOINFO, CTA_NAT_SRC, CTA_TIMEOUT, CTA_NAT_DST, CTA_MARK_MASK.
const PROTOCOL_STATE: u16 = 4;
const SOURCE_NAT: u16 = 6;
const TIMEOUT: u16 = 7;
const DESTINATION_NAT: u16 = 13;
const MARK_MASK: u16 = 21;
/// CTA_TUPLE_ZONE: a zone that applies to one direction.
const DIRECTION_ZONE: u16 = 3;
/// CTA_PROTOINFO_TCP, and in it CTA_PROTOINFO_TCP_STATE and the flags of both directions.
const OF_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
const TCP_FLAGS: [u16; 2] = [4, 5];
/// IP_CT_TCP_FLAG_BE_LIBERAL. The kernel cannot check the windows of a connection whose start it has missed.
const LIBERAL: u8 = 8;
/// IP_CT_TCP_FLAG_CLOSE_INIT. Without it, the ports of a closed connection cannot be used again.
const CLOSE_BEGUN: u8 = 4;
/// TCP_CONNTRACK_ESTABLISHED, TCP_CONNTRACK_TIME_WAIT, and the states from FIN_WAIT to CLOSE.
const ESTABLISHED: u8 = 3;
const TIME_WAIT: u8 = 7;
const CLOSING: std::ops::RangeInclusive<u8> = 4..=8;
/// IPS_ASSURED and IPS_CONFIRMED.
const ASSURED_AND_CONFIRMED: u32 = 4 | 8;

/// The addresses and ports of the packets of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tuple {
    pub from: SocketAddr,
    pub to: SocketAddr,
}

impl Tuple {
    pub fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }

    fn read(direction: &[u8]) -> Option<Self> {
        Some(Self { from: end(direction, false)?, to: end(direction, true)? })
    }

    fn attribute(self, kind: u16, protocol: Protocol, zone: u16) -> Vec<u8> {
        let (from, to) = if self.from.is_ipv4() { (1, 2) } else { (3, 4) };
        let addresses = [encode(from, &octets(self.from.ip())), encode(to, &octets(self.to.ip()))];
        let transport = [
            encode(NUMBER, &[if protocol == Protocol::Tcp { TCP } else { UDP }]),
            encode(FROM_PORT, &self.from.port().to_be_bytes()),
            encode(TO_PORT, &self.to.port().to_be_bytes()),
        ];
        let zone = if zone == 0 { Vec::new() } else { encode(DIRECTION_ZONE, &zone.to_be_bytes()) };
        nested(kind, &[nested(ADDRESSES, &addresses), nested(TRANSPORT, &transport), zone])
    }
}

/// How likely it is that a connection still carries data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Life {
    /// Also one that was never answered.
    Closed,
    HalfClosed,
    Open,
}

/// A connection of TCP or UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub protocol: Protocol,
    /// The packets of the side that opened it, as they arrive at this host.
    pub sent: Tuple,
    /// The packets of the other side, as they arrive at this host.
    pub answer: Tuple,
    /// The zone of `sent`.
    pub zone: u16,
    pub mark: u32,
    /// When it expires without further packets.
    pub seconds: u32,
    /// The kernel's state of a TCP connection.
    pub state: u8,
    pub is_answered: bool,
}

impl Entry {
    /// `None` for other protocols, and for the zones of other programs.
    pub fn read(attributes: &[u8]) -> Option<Self> {
        let (sent, answer) = (attribute(attributes, SENT)?, attribute(attributes, ANSWER)?);
        if attribute(attributes, ZONE).or(attribute(answer, DIRECTION_ZONE)).is_some() {
            return None;
        }
        let number = |kind| Some(u32::from_be_bytes(*attribute(attributes, kind)?.first_chunk()?));
        let state = || attribute(attribute(attribute(attributes, PROTOCOL_STATE)?, OF_TCP)?, TCP_STATE);
        let zone = attribute(sent, DIRECTION_ZONE).and_then(|zone| zone.first_chunk());
        Some(Self {
            protocol: match attribute(attribute(sent, TRANSPORT)?, NUMBER)? {
                [TCP] => Protocol::Tcp,
                [UDP] => Protocol::Udp,
                _ => return None,
            },
            sent: Tuple::read(sent)?,
            answer: Tuple::read(answer)?,
            zone: zone.map_or(0, |zone| u16::from_be_bytes(*zone)),
            mark: number(MARK).unwrap_or(0),
            seconds: number(TIMEOUT).unwrap_or(0),
            state: state().and_then(|state| state.first().copied()).unwrap_or(0),
            is_answered: number(STATUS).is_some_and(|status| status & ANSWERED != 0),
        })
    }

    /// The real addresses of the side that opened it, and of the other side.
    pub fn ends(&self) -> [IpAddr; 2] {
        [self.sent.from.ip(), self.answer.from.ip()]
    }

    /// Its protocol and the tuples of both directions, which never change.
    pub fn identity(&self) -> (Protocol, Tuple, Tuple) {
        (self.protocol, self.sent, self.answer)
    }

    /// The packets that one of its ends sends.
    pub fn packets_of(&self, end: IpAddr) -> Tuple {
        if self.sent.from.ip() == end { self.sent } else { self.answer }
    }

    pub fn has_source_nat(&self) -> bool {
        self.sent.from != self.answer.to
    }

    pub fn has_destination_nat(&self) -> bool {
        self.sent.to != self.answer.from
    }

    pub fn has_nat(&self) -> bool {
        self.has_source_nat() || self.has_destination_nat()
    }

    pub fn is_closing(&self) -> bool {
        self.protocol == Protocol::Tcp && CLOSING.contains(&self.state)
    }

    pub fn life(&self) -> Life {
        match self.is_closing() {
            _ if !self.is_answered => Life::Closed,
            true if self.state >= TIME_WAIT => Life::Closed,
            true => Life::HalfClosed,
            false => Life::Open,
        }
    }

    /// The connection as the side that opened it sees it.
    pub fn at_caller(self) -> Self {
        Self { answer: self.sent.reversed(), ..self }
    }

    /// The connection as the other side sees it.
    pub fn at_callee(self) -> Self {
        Self { sent: self.answer.reversed(), ..self }
    }

    /// The attribute that selects it.
    pub fn key(&self) -> Vec<u8> {
        self.sent.attribute(SENT, self.protocol, self.zone)
    }

    /// The attributes that create it. It counts as answered, so no rule translates it anew.
    pub fn creation(&self) -> Vec<u8> {
        // The kernel derives the answers from the translations. It would choose one that is left out.
        let translations = match self.has_nat() {
            true => [nat(DESTINATION_NAT, self.answer.from), nat(SOURCE_NAT, self.answer.to)].concat(),
            false => Vec::new(),
        };
        [
            self.renewal(),
            self.sent.reversed().attribute(ANSWER, self.protocol, 0),
            translations,
            encode(STATUS, &(ANSWERED | ASSURED_AND_CONFIRMED).to_be_bytes()),
            encode(MARK, &self.mark.to_be_bytes()),
        ]
        .concat()
    }

    /// The attributes that set its timeout and its state.
    pub fn renewal(&self) -> Vec<u8> {
        let mut all = [self.key(), encode(TIMEOUT, &self.seconds.to_be_bytes())].concat();
        if self.protocol == Protocol::Tcp {
            // A handshake may have been completed since the copy was made.
            let (state, flags) =
                if self.is_closing() { (self.state, LIBERAL | CLOSE_BEGUN) } else { (ESTABLISHED, LIBERAL) };
            let [sent, answer] = TCP_FLAGS.map(|kind| encode(kind, &[flags, flags]));
            let tcp = nested(OF_TCP, &[encode(TCP_STATE, &[state]), sent, answer]);
            all.extend(nested(PROTOCOL_STATE, &[tcp]));
        }
        all
    }
}

/// The attributes that select or set the bits `mask` of a mark.
pub fn marked(mark: u32, mask: u32) -> Vec<u8> {
    [encode(MARK, &mark.to_be_bytes()), encode(MARK_MASK, &mask.to_be_bytes())].concat()
}

fn nat(kind: u16, to: SocketAddr) -> Vec<u8> {
    // CTA_NAT_V4_MINIP or CTA_NAT_V6_MINIP; CTA_NAT_PROTO with CTA_PROTONAT_PORT_MIN and _MAX.
    let address = encode(if to.is_ipv4() { 1 } else { 4 }, &octets(to.ip()));
    nested(kind, &[address, nested(3, &[1, 2].map(|limit| encode(limit, &to.port().to_be_bytes())))])
}

fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    encode(NESTED | kind, &parts.concat())
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}
