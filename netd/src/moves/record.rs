//! What one netd tells another about a VM, and its text. Pure.
//!
//! ```text
//! tcp|udp STATE SECONDS HOST FROM TO [ANSWER-FROM ANSWER-TO]
//! admitted NIC ADDRESS fresh|expired UNTIL DOMAIN...
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use blixard_netd_api::request::CONNECTIONS_BYTES_MAX;
use blixard_netd_api::routing::MeshIndex;
use blixard_netd_api::{Connection, NicId, Protocol};

use super::entry::{Entry, Tuple};
use crate::outbound::Learned;
use crate::ports::protocol_name;

/// The kernel's default for an established TCP connection: five days.
const SECONDS_MAX: u32 = 432_000;
/// An entry must outlast the pause, in which no packet renews it.
const SECONDS_MIN: u32 = 30;

/// The content of a [`Connection`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// An address that the outbound rules of a nic have admitted.
    Admitted(NicId, IpAddr, Learned),
    /// The entry that the VM's host needs, without zone and mark, and the host that its packets must pass.
    Flow(Entry, Option<MeshIndex>),
}

impl Record {
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let protocol = match words.next()? {
            "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            "admitted" => {
                let (nic, address) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
                let (is_fresh, until) = (words.next()? == "fresh", words.next()?.parse().ok()?);
                let domains = words.map(str::to_owned).collect();
                return Some(Self::Admitted(nic, address, Learned { domains, until, is_fresh }));
            }
            _ => return None,
        };
        let (state, seconds) = (words.next()?.parse().ok()?, words.next()?.parse::<u32>().ok()?);
        let host = Some(words.next()?.parse().ok()?).filter(|host| *host != 0);
        let ends: Vec<_> = words.map(str::parse).collect::<Result<_, _>>().ok()?;
        let (sent, answer) = match *ends.as_slice() {
            [from, to] => (Tuple { from, to }, Tuple { from: to, to: from }),
            [from, to, callee, caller] => (Tuple { from, to }, Tuple { from: callee, to: caller }),
            _ => return None,
        };
        let seconds = seconds.clamp(SECONDS_MIN, SECONDS_MAX);
        let entry = Entry { protocol, sent, answer, zone: 0, mark: 0, seconds, state, is_answered: true };
        ends.iter().all(|end| end.is_ipv4() == sent.from.is_ipv4()).then_some(Self::Flow(entry, host))
    }

    /// Whether it concerns only the VM with these nics and addresses.
    pub fn belongs_to(&self, nics: &BTreeSet<NicId>, addresses: &BTreeSet<IpAddr>) -> bool {
        match self {
            Self::Admitted(nic, ..) => nics.contains(nic),
            Self::Flow(entry, _) => entry.ends().iter().any(|end| addresses.contains(end)),
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admitted(nic, address, Learned { domains, until, is_fresh }) => {
                write!(
                    f,
                    "admitted {nic} {address} {} {until}",
                    if *is_fresh { "fresh" } else { "expired" }
                )?;
                domains.iter().try_for_each(|domain| write!(f, " {domain}"))
            }
            Self::Flow(entry, host) => {
                let Entry { sent, answer, state, seconds, .. } = entry;
                let (protocol, host) = (protocol_name(entry.protocol), host.unwrap_or(0));
                write!(f, "{protocol} {state} {seconds} {host} {} {}", sent.from, sent.to)?;
                if entry.has_nat() { write!(f, " {} {}", answer.from, answer.to) } else { Ok(()) }
            }
        }
    }
}

/// The texts of as many records as fit into a message. Admitted addresses come first, because outbound rules
/// would reset their connections. Closed connections come last.
pub fn texts(mut records: Vec<&Record>) -> Vec<Connection> {
    records.sort_by_key(|record| match record {
        Record::Admitted(..) => None,
        Record::Flow(entry, _) => Some(entry.is_closing()),
    });
    // The list has two brackets. Each text has two quotes and a comma.
    let mut bytes = 2;
    let fits = |text: &String| {
        bytes += text.len() + 3;
        bytes <= CONNECTIONS_BYTES_MAX
    };
    records.into_iter().map(Record::to_string).take_while(fits).map(Connection).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_read_as_it_was_written_or_not_at_all() {
        for text in [
            "tcp 3 431999 2 10.88.0.11:40000 192.0.2.100:80",
            "udp 0 30 0 [fd88::11]:53 [fd88::200]:53 [fd88::12]:53 [fd88::11]:53",
            "admitted bxv0000000011-0 192.0.2.100 expired 17 a.test b.test",
        ] {
            assert_eq!(Record::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "sctp 3 30 0 10.0.0.1:1 10.0.0.2:2", "tcp 3 30 0 10.0.0.1:1 [::2]:2", "tcp 3 30 0"] {
            assert_eq!(Record::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_list_that_is_too_long_loses_closed_connections_first() {
        let flow = |state| Record::parse(&format!("tcp {state} 99 0 10.0.0.1:1 10.0.0.2:2")).unwrap();
        let large = "a".repeat(CONNECTIONS_BYTES_MAX - 100);
        let admitted =
            Record::parse(&format!("admitted bxv0000000011-0 192.0.2.100 fresh 17 {large}")).unwrap();
        let list = texts(vec![&flow(7), &flow(3), &admitted]);
        assert_eq!(list.len(), 2);
        assert!(list[0].0.starts_with("admitted") && list[1].0 == flow(3).to_string());
    }
}
