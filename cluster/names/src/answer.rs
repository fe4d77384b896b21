//! Responses to queries about VMs. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_api::NAMES_DOMAIN;
use blixard_api::service::NAME_TTL_SECONDS;
use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::{AdditionalBuilder, AnswerBuilder, PushError};
use domain::base::name::FromStrError;
use domain::base::{Message, MessageBuilder, Name, ParsedName, Rtype, Serial, StaticCompressor, Ttl};
use domain::rdata::{A, Aaaa, Ptr, Soa};

use crate::outbound;
use crate::table::{Found, Meaning, Table, Vm};

const TTL: Ttl = Ttl::from_secs(NAME_TTL_SECONDS);
/// How long guests may remember that there is no such name: not at all, since a VM may get it at any moment.
const NEGATIVE_TTL: Ttl = Ttl::from_secs(0);
/// Largest response over UDP without EDNS (RFC 1035 section 4.2.1).
const PLAIN_BYTES_MAX: u16 = 512;
/// Largest response over UDP with EDNS. Larger ones would be cut into fragments (RFC 9715).
const UDP_BYTES_MAX: u16 = 1232;
/// Most records in a response. More do not fit into one over TCP.
const RECORDS_MAX: usize = 2000;
/// Bytes of an OPT record without options.
const OPT_BYTES: usize = 11;

/// How a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// In one datagram.
    Udp,
    /// On a connection.
    Tcp,
}

/// What to do with a query.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Send nothing.
    Ignore,
    /// Send this.
    Respond(Vec<u8>),
    /// Ask the host's servers, and pass their response on. If they say that there is no such name, send this
    /// response instead, if there is one: guests may remember theirs for hours.
    Forward(Option<Vec<u8>>),
}

impl Verdict {
    /// Forwards the query first. This response is sent only if the host's servers do not know the name.
    fn after_others(self) -> Self {
        match self {
            Self::Respond(response) => Self::Forward(Some(response)),
            other => other,
        }
    }
}

type Query<'a> = Message<&'a [u8]>;
/// The bytes of a response. A repeated name becomes a pointer (RFC 1035 section 4.1.4).
type Compressed = StaticCompressor<Vec<u8>>;

fn builder() -> MessageBuilder<Compressed> {
    let Ok(builder) = MessageBuilder::from_target(StaticCompressor::new(Vec::new()));
    builder
}

/// Decides how to handle a query from the address `from`. `turn` changes the order of several addresses.
pub fn answer(table: &Table, query: &[u8], from: IpAddr, transport: Transport, turn: usize) -> Verdict {
    let asker = table.at(from);
    // The host itself gets an error, which shows that this server works.
    if asker.is_none() && !from.to_canonical().is_loopback() {
        return Verdict::Ignore;
    }
    let Ok(query) = Message::from_octets(query) else { return Verdict::Ignore };
    if query.header().qr() {
        return Verdict::Ignore;
    }
    let reply = Reply { query, transport };
    let Some(asker) = asker else { return reply.error(Rcode::REFUSED) };
    if query.header().opcode() != Opcode::QUERY {
        return reply.error(Rcode::NOTIMP);
    }
    let Ok(question) = query.sole_question() else { return reply.error(Rcode::FORMERR) };
    if query.opt().is_some_and(|opt| opt.version() > 0) {
        return reply.error(Rcode::NOERROR);
    }
    let (name, kind) = (question.qname(), question.qtype());
    if question.qclass() != Class::IN || [Rtype::AXFR, Rtype::IXFR].contains(&kind) {
        return reply.error(Rcode::REFUSED);
    }
    let labels: Vec<String> = name
        .iter()
        .filter(|label| !label.is_root())
        .map(|label| String::from_utf8_lossy(label.as_slice()).to_ascii_lowercase())
        .collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    // An address that the asker may not know of is treated like a free one.
    if let Some(vm) = reverse(&labels).and_then(|address| table.seen_at(asker, address)) {
        return reply.pointer(name, kind, vm);
    }
    let addresses = |found: Vec<Found<'_>>| {
        let mut addresses: Vec<IpAddr> = Vec::new();
        for (_, nic) in found {
            addresses
                .extend(nic.addresses.iter().filter(|address| address.is_ipv4() || !nic.ipv4_names_only));
        }
        let turn = turn.checked_rem(addresses.len()).unwrap_or(0);
        addresses.rotate_left(turn);
        reply.addresses(name, kind, &addresses)
    };
    let verdict = match table.meaning(asker, &labels) {
        Meaning::Vms(vms) => addresses(vms),
        Meaning::VmsElsewhere(vms) => addresses(vms).after_others(),
        Meaning::Free { has_names_below } => reply.nothing(name, has_names_below).after_others(),
        Meaning::Unknown => reply.nothing(name, false),
        Meaning::Other => Verdict::Forward(None),
    };
    let is_allowed = || asker.outbound.is_open() || asker.outbound.resolves(&outbound::text(name));
    match verdict {
        // Resolvers then ask their next server. This one must not: it would bypass the guest's packet filter.
        Verdict::Forward(_) if asker.has_own_servers => reply.error(Rcode::SERVFAIL),
        // Queries would be a way out of an internal network, or around outbound rules.
        Verdict::Forward(own) if asker.is_cut_off() || !is_allowed() => {
            own.map_or_else(|| reply.nothing(name, false), Verdict::Respond)
        }
        other => other,
    }
}

/// Whether a response says that the name does not exist.
pub fn says_no_such_name(response: &[u8]) -> bool {
    Message::from_octets(response).is_ok_and(|response| response.header().rcode() == Rcode::NXDOMAIN)
}

/// The response if the host's servers could not be asked.
pub fn failure(query: &[u8]) -> Option<Vec<u8>> {
    bare(query, Rcode::SERVFAIL, false)
}

/// A truncated response, which makes the client repeat the query over TCP.
pub fn truncated(query: &[u8]) -> Option<Vec<u8>> {
    bare(query, Rcode::NOERROR, true)
}

fn bare(query: &[u8], rcode: Rcode, is_cut: bool) -> Option<Vec<u8>> {
    let query = Message::from_octets(query).ok()?;
    let mut response = builder().start_error(&query, rcode);
    response.header_mut().set_tc(is_cut);
    match (Reply { query, transport: Transport::Udp }.end(response.additional())) {
        Verdict::Respond(response) => Some(response),
        _ => None,
    }
}

/// The response to one query.
#[derive(Clone, Copy)]
struct Reply<'a> {
    query: Query<'a>,
    transport: Transport,
}

impl Reply<'_> {
    fn error(self, rcode: Rcode) -> Verdict {
        self.end(builder().start_error(&self.query, rcode).additional())
    }

    /// The addresses of the type that was asked for. There may be none.
    fn addresses(self, name: &ParsedName<&[u8]>, kind: Rtype, addresses: &[IpAddr]) -> Verdict {
        let fits = |address: &&IpAddr| match kind {
            Rtype::A => address.is_ipv4(),
            Rtype::AAAA => address.is_ipv6(),
            other => other == Rtype::ANY,
        };
        let fitting: Vec<&IpAddr> = addresses.iter().filter(fits).take(RECORDS_MAX).collect();
        if fitting.is_empty() {
            return self.nothing(name, true);
        }
        self.positive(|response| {
            fitting.iter().try_for_each(|address| match address {
                IpAddr::V4(address) => response.push((name, Class::IN, TTL, A::new(*address))),
                IpAddr::V6(address) => response.push((name, Class::IN, TTL, Aaaa::new(*address))),
            })
        })
    }

    /// The name of the VM that an address belongs to.
    fn pointer(self, name: &ParsedName<&[u8]>, kind: Rtype, vm: &Vm) -> Verdict {
        let full = Name::vec_from_str(&format!("{}.{}.{NAMES_DOMAIN}", vm.name, vm.project));
        match full {
            Ok(full) if [Rtype::PTR, Rtype::ANY].contains(&kind) => {
                self.positive(|response| response.push((name, Class::IN, TTL, Ptr::new(full))))
            }
            _ => self.nothing(name, true),
        }
    }

    /// A response with as many records as fit.
    fn positive(
        self,
        records: impl FnOnce(&mut AnswerBuilder<Compressed>) -> Result<(), PushError>,
    ) -> Verdict {
        let Ok(mut response) = builder().start_answer(&self.query, Rcode::NOERROR) else {
            return Verdict::Ignore;
        };
        response.header_mut().set_aa(true);
        let reserved = if self.query.opt().is_some() { OPT_BYTES } else { 0 };
        // The builder also refuses a record that ends exactly at its limit.
        response.set_push_limit(self.room().saturating_sub(reserved) + 1);
        if records(&mut response).is_err() {
            response.header_mut().set_tc(true);
        }
        response.clear_push_limit();
        self.end(response.additional())
    }

    /// A negative response: the records or the name do not exist. The SOA record tells how long this may be
    /// remembered (RFC 2308 section 3).
    fn nothing(self, name: &ParsedName<&[u8]>, exists: bool) -> Verdict {
        let rcode = if exists { Rcode::NOERROR } else { Rcode::NXDOMAIN };
        let Ok(response) = builder().start_answer(&self.query, rcode) else {
            return Verdict::Ignore;
        };
        let mut response = response.authority();
        response.header_mut().set_aa(true);
        // The zone is the last label, or the root if there is no other.
        let labels = name.label_count();
        let zone = name.iter_suffixes().nth(labels.saturating_sub(if labels > 2 { 2 } else { 1 }));
        let (Some(zone), Ok(soa)) = (zone, soa()) else { return Verdict::Ignore };
        match response.push((zone, Class::IN, NEGATIVE_TTL, soa)) {
            Ok(()) => self.end(response.additional()),
            Err(_) => Verdict::Ignore,
        }
    }

    /// Adds what every response must have (RFC 6891 section 6.1.1).
    fn end(self, mut response: AdditionalBuilder<Compressed>) -> Verdict {
        response.header_mut().set_ra(true);
        if let Some(asked) = self.query.opt() {
            let added = response.opt(|opt| {
                opt.set_udp_payload_size(UDP_BYTES_MAX);
                if asked.version() > 0 {
                    opt.set_rcode(OptRcode::BADVERS);
                }
                Ok(())
            });
            if added.is_err() {
                return Verdict::Ignore;
            }
        }
        Verdict::Respond(response.finish().into_target())
    }

    /// Longest possible response.
    fn room(self) -> usize {
        match (self.transport, self.query.opt()) {
            (Transport::Tcp, _) => u16::MAX.into(),
            (Transport::Udp, None) => PLAIN_BYTES_MAX.into(),
            (Transport::Udp, Some(opt)) => {
                opt.udp_payload_size().clamp(PLAIN_BYTES_MAX, UDP_BYTES_MAX).into()
            }
        }
    }
}

fn soa() -> Result<Soa<Name<Vec<u8>>>, FromStrError> {
    let server = Name::vec_from_str(&format!("names.{NAMES_DOMAIN}"))?;
    let operator = Name::vec_from_str(&format!("hostmaster.{NAMES_DOMAIN}"))?;
    let day = Ttl::from_secs(86400);
    Ok(Soa::new(server, operator, Serial(1), day, day, day, NEGATIVE_TTL))
}

/// The address whose name is asked for (RFC 1035 section 3.5, RFC 3596 section 2.5).
fn reverse(labels: &[&str]) -> Option<IpAddr> {
    match labels {
        [d, c, b, a, "in-addr", "arpa"] => Some(IpAddr::V4(Ipv4Addr::new(
            a.parse().ok()?,
            b.parse().ok()?,
            c.parse().ok()?,
            d.parse().ok()?,
        ))),
        [digits @ .., "ip6", "arpa"] if digits.len() == 32 => {
            let mut bits = 0;
            for digit in digits.iter().rev() {
                let digit = u128::from_str_radix(digit, 16).ok().filter(|_| digit.len() == 1)?;
                bits = (bits << 4) | digit;
            }
            Some(IpAddr::V6(Ipv6Addr::from_bits(bits)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 200 VMs with the alias `all`.
    fn table() -> Table {
        let vm = |number: u8| {
            let (aliases, addresses) = (vec!["all".into()], vec![[10, 0, 0, number].into()]);
            let nic = blixard_api::nic::NicView { aliases, addresses, ..Default::default() };
            Vm::new(blixard_api::VmId::from_u128(number.into()), "shop".into(), &format!("vm{number}"), nic)
        };
        (1..=200).map(vm).collect()
    }

    fn query(payload: Option<u16>, version: u8) -> Vec<u8> {
        let mut question = MessageBuilder::new_vec().question();
        question.push((Name::vec_from_str("all").unwrap(), Rtype::A)).unwrap();
        let mut message = question.additional();
        if let Some(payload) = payload {
            let opt = message.opt(|opt| {
                opt.set_udp_payload_size(payload);
                opt.set_version(version);
                Ok(())
            });
            opt.unwrap();
        }
        message.finish()
    }

    fn respond(query: &[u8], transport: Transport) -> Message<Vec<u8>> {
        match answer(&table(), query, [10, 0, 0, 1].into(), transport, 0) {
            Verdict::Respond(response) => Message::from_octets(response).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_response_has_as_many_addresses_as_fit() {
        for (payload, most) in [(None, 512), (Some(100), 512), (Some(800), 800), (Some(4096), 1232)] {
            let response = respond(&query(payload, 0), Transport::Udp);
            let length = response.as_slice().len();
            assert!(length <= most && length > most - 16, "{payload:?}: {length}");
            assert!(response.header().tc());
        }
        let response = respond(&query(None, 0), Transport::Tcp);
        assert_eq!((response.header().tc(), response.header_counts().ancount()), (false, 200));
    }

    #[test]
    fn each_address_takes_16_bytes_because_names_are_compressed() {
        let query = query(None, 0);
        assert_eq!(respond(&query, Transport::Tcp).as_slice().len(), query.len() + 200 * 16);
        assert_eq!(respond(&query, Transport::Udp).header_counts().ancount(), 30);
    }

    #[test]
    fn other_machines_get_no_response_and_unknown_versions_of_edns_get_an_error() {
        for stranger in ["192.0.2.1", "10.0.0.201", "2001:db8::1"] {
            let verdict = answer(&table(), &query(None, 0), stranger.parse().unwrap(), Transport::Udp, 0);
            assert_eq!(verdict, Verdict::Ignore);
        }
        assert_eq!(respond(&query(Some(1232), 1), Transport::Udp).opt_rcode(), OptRcode::BADVERS);
    }
}
