//! The identity that a guest takes on after it was forked or restored from a snapshot.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::limits::NICS_MAX;
use crate::mac::MacAddr;

/// Longest host name in bytes (RFC 1035 section 2.3.4: of one label).
const HOSTNAME_MAX: usize = 63;

/// New identity of a guest that continues from a snapshot.
///
/// Encoding, little-endian: time (8), seed (32), length of the host name (1) and the name, then each nic:
/// hardware address (6), MTU (2), number of addresses (1), number of gateways (1), addresses with their
/// prefix length, gateways. An address begins with its length.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Nanoseconds since 1970.
    pub unix_ns: u64,
    /// Random bytes that are different in each copy.
    pub seed: [u8; 32],
    /// The host name, at most 63 bytes; empty to keep the old one.
    pub hostname: String,
    /// The nics, in the order that they had at boot; empty to keep their addresses.
    pub nics: Vec<NicAddresses>,
}

impl Identity {
    /// Encodes the identity. It must fit into a record ([`crate::guest::LinkRecord::PAYLOAD_MAX`]).
    pub fn encode(&self) -> Vec<u8> {
        let length = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
        let mut bytes = [self.unix_ns.to_le_bytes().as_slice(), &self.seed].concat();
        bytes.push(length(self.hostname.len()));
        bytes.extend(self.hostname.as_bytes());
        for nic in &self.nics {
            bytes.extend(nic.mac.0);
            bytes.extend(nic.mtu.to_le_bytes());
            bytes.extend([length(nic.addresses.len()), length(nic.gateways.len())]);
            for (address, prefix) in &nic.addresses {
                put_address(&mut bytes, *address);
                bytes.push(*prefix);
            }
            for gateway in &nic.gateways {
                put_address(&mut bytes, *gateway);
            }
        }
        bytes
    }

    /// Decodes an identity; `None` if the bytes are not valid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let unix_ns = u64::from_le_bytes(take(&mut rest)?);
        let seed = take(&mut rest)?;
        let [length] = take(&mut rest)?;
        let (name, after) =
            rest.split_at_checked(length.into()).filter(|_| usize::from(length) <= HOSTNAME_MAX)?;
        let hostname = String::from_utf8(name.to_vec()).ok()?;
        rest = after;
        let mut nics = vec![];
        while !rest.is_empty() && nics.len() < NICS_MAX {
            nics.push(take_nic(&mut rest)?);
        }
        rest.is_empty().then_some(Self { unix_ns, seed, hostname, nics })
    }
}

fn put_address(bytes: &mut Vec<u8>, address: IpAddr) {
    match address {
        IpAddr::V4(v4) => {
            bytes.push(4);
            bytes.extend(v4.octets());
        }
        IpAddr::V6(v6) => {
            bytes.push(16);
            bytes.extend(v6.octets());
        }
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (first, after) = rest.split_first_chunk::<N>()?;
    *rest = after;
    Some(*first)
}

fn take_address(rest: &mut &[u8]) -> Option<IpAddr> {
    match take(rest)? {
        [4] => take::<4>(rest).map(|octets| Ipv4Addr::from(octets).into()),
        [16] => take::<16>(rest).map(|octets| Ipv6Addr::from(octets).into()),
        _ => None,
    }
}

fn take_nic(rest: &mut &[u8]) -> Option<NicAddresses> {
    let mac = MacAddr(take(rest)?);
    let mtu = u16::from_le_bytes(take(rest)?);
    let [addresses, gateways] = take(rest)?;
    let with_prefix = |rest: &mut &[u8]| {
        let address = take_address(rest)?;
        let [prefix] = take(rest)?;
        Some((address, prefix))
    };
    Some(NicAddresses {
        mac,
        mtu,
        addresses: (0..addresses).map(|_| with_prefix(rest)).collect::<Option<_>>()?,
        gateways: (0..gateways).map(|_| take_address(rest)).collect::<Option<_>>()?,
    })
}

/// Addresses of one nic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicAddresses {
    /// Hardware address, by which init finds the nic.
    pub mac: MacAddr,
    /// Addresses with prefix length.
    pub addresses: Vec<(IpAddr, u8)>,
    /// Default gateways, at most one per family.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// Largest packet in bytes.
    pub mtu: u16,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nic() -> impl Strategy<Value = NicAddresses> {
        let address = any::<IpAddr>();
        let addresses = prop::collection::vec((address.clone(), any::<u8>()), 0..4);
        (any::<[u8; 6]>(), any::<u16>(), addresses, prop::collection::vec(address, 0..3)).prop_map(
            |(mac, mtu, addresses, gateways)| NicAddresses { mac: MacAddr(mac), addresses, gateways, mtu },
        )
    }

    proptest! {
        #[test]
        fn an_identity_survives_its_bytes_and_none_survives_a_cut(
            unix_ns: u64, seed: [u8; 32], hostname in "[a-z0-9-]{0,63}", nics in prop::collection::vec(nic(), 0..=NICS_MAX),
            cut in 1_usize..40,
        ) {
            let identity = Identity { unix_ns, seed, hostname, nics };
            let bytes = identity.encode();
            prop_assert_eq!(Identity::decode(&bytes), Some(identity.clone()));
            let cut = Identity::decode(&bytes[..bytes.len().saturating_sub(cut)]);
            // A cut between two nics leaves a valid identity with fewer nics.
            prop_assert!(cut.is_none_or(|shorter| shorter.nics.len() < identity.nics.len()));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Some(identity) = Identity::decode(&bytes) {
                prop_assert_eq!(identity.encode(), bytes);
            }
        }
    }
}
