//! Stops the packets of a nic with outbound rules while the table for these rules is missing.
//!
//! That table marks what it has seen. IPsec policies block unmarked packets from the addresses of the nic,
//! and a filter on its TAP drops those from other addresses. Routing rules cannot do this: the kernel tries
//! them one by one, and also applies them when it checks the reverse path of a packet to the nic.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use blixard_netd_api::NicId;

use crate::ingress::{self, ARP, IPV4, IPV6, PACKET, PROTOCOL, Test};
use crate::mesh::netlink::Netlink;
use crate::message::{ALL, attribute, encode};
use crate::routes::bits;

// From linux/netlink.h and linux/xfrm.h.
const NETLINK_XFRM: i32 = 6;
const XFRM_MSG_DELPOLICY: u16 = 0x14;
const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRM_MSG_UPDPOLICY: u16 = 0x19;
const XFRMA_MARK: u16 = 21;
const XFRM_POLICY_BLOCK: u8 = 1;
/// XFRM_POLICY_IN and XFRM_POLICY_FWD.
const DIRECTIONS: [u8; 2] = [0, 2];
/// Size of `struct xfrm_userpolicy_info` in bytes.
const POLICY_BYTES: usize = 168;
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;

/// The priority by which netd knows its policies.
const PRIORITY: u32 = 6278;

/// The policies of each nic that has some.
#[derive(Debug, Default)]
pub struct Backstop(BTreeMap<NicId, BTreeSet<Policy>>);

impl Backstop {
    /// Takes over the policies of these nics, and removes those of others. The values are their TAPs.
    pub fn resume(&mut self, nics: &BTreeMap<NicId, u32>) -> io::Result<()> {
        let mut netlink = Netlink::connect(NETLINK_XFRM)?;
        let owners: BTreeMap<u32, &NicId> = nics.iter().map(|(id, tap)| (*tap, id)).collect();
        for policy in Policy::list(&mut netlink)? {
            match owners.get(&policy.tap) {
                Some(&id) => drop(self.0.entry(id.clone()).or_default().insert(policy)),
                None => policy.remove(&mut netlink)?,
            }
        }
        Ok(())
    }

    /// Adds the policies that another program has removed. Libreswan flushes all of them when it stops.
    pub fn repair(&self) -> io::Result<()> {
        if self.0.values().all(BTreeSet::is_empty) {
            return Ok(());
        }
        let mut netlink = Netlink::connect(NETLINK_XFRM)?;
        let found = Policy::list(&mut netlink)?;
        let mut missing = self.0.values().flatten().filter(|policy| !found.contains(policy));
        missing.try_for_each(|policy| policy.add(&mut netlink))
    }

    /// Gives a nic its policies and its filter, or repairs them.
    pub fn close(&mut self, id: &NicId, tap: u32, addresses: &[IpAddr]) -> io::Result<()> {
        let policies = |&address| DIRECTIONS.map(|way| Policy { tap, address, way });
        let wanted: BTreeSet<Policy> = addresses.iter().flat_map(policies).collect();
        let (mut netlink, known) = (Netlink::connect(NETLINK_XFRM)?, self.0.entry(id.clone()).or_default());
        for policy in &wanted {
            policy.add(&mut netlink)?;
            known.insert(*policy);
        }
        let filtered = ingress::admit_only(tap, &own_frames(addresses));
        known.difference(&wanted).try_for_each(|old| old.remove(&mut netlink))?;
        *known = wanted;
        filtered
    }

    /// Removes the policies of a nic.
    pub fn open(&mut self, id: &NicId) -> io::Result<()> {
        let Some(known) = self.0.get(id) else { return Ok(()) };
        let mut netlink = Netlink::connect(NETLINK_XFRM)?;
        known.iter().try_for_each(|policy| policy.remove(&mut netlink))?;
        self.0.remove(id);
        Ok(())
    }
}

/// The frames that a nic with these addresses may send.
fn own_frames(addresses: &[IpAddr]) -> Vec<Vec<Test>> {
    let from = |address: &IpAddr| match address {
        IpAddr::V4(address) => vec![Test::is(PROTOCOL, IPV4), Test::is(PACKET + 12, address.to_bits())],
        IpAddr::V6(address) => {
            let octets = address.octets();
            let words = octets.as_chunks().0.iter().copied();
            let tests =
                words.zip([8, 12, 16, 20]).map(|(w, at)| Test::is(PACKET + at, u32::from_be_bytes(w)));
            [Test::is(PROTOCOL, IPV6)].into_iter().chain(tests).collect()
        }
    };
    // A link-local address has no policy, because nics of other networks may have it too. So it may send only
    // ICMPv6, for neighbour discovery.
    let discovery = vec![
        Test::is(PROTOCOL, IPV6),
        Test::is(PACKET + 8, 0xfe80_0000),
        Test::has(PACKET + 4, 0xff00, 58 << 8),
    ];
    addresses.iter().map(from).chain([discovery, vec![Test::is(PROTOCOL, ARP)]]).collect()
}

/// Blocks the packets from an address that have no mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Policy {
    /// The kernel stores this in the selector's field `user`, which it never compares with packets.
    tap: u32,
    address: IpAddr,
    /// One of [`DIRECTIONS`].
    way: u8,
}

impl Policy {
    fn add(self, netlink: &mut Netlink) -> io::Result<()> {
        // Lifetimes and counters follow the selector.
        let end = [0, 0, 0, 0, self.way, XFRM_POLICY_BLOCK, 0, 0, 0, 0, 0, 0];
        let content = [&self.selector()[..], &[0; 96], &PRIORITY.to_ne_bytes(), &end, &unmarked()];
        netlink.ask(XFRM_MSG_UPDPOLICY, 0, &content.concat(), |_| {})
    }

    fn remove(self, netlink: &mut Netlink) -> io::Result<()> {
        let content = [&self.selector()[..], &[0, 0, 0, 0, self.way, 0, 0, 0], &unmarked()];
        match netlink.ask(XFRM_MSG_DELPOLICY, 0, &content.concat(), |_| {}) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// `struct xfrm_selector`.
    fn selector(self) -> Vec<u8> {
        let (family, source) = match self.address {
            IpAddr::V4(address) => (AF_INET, [&address.octets()[..], &[0; 12]].concat()),
            IpAddr::V6(address) => (AF_INET6, address.octets().to_vec()),
        };
        let (family, prefixes) = (family.to_ne_bytes(), [0, bits(self.address)]);
        [&[0; 16][..], &source, &[0; 8], &family, &prefixes, &[0; 8], &self.tap.to_ne_bytes()].concat()
    }

    fn list(netlink: &mut Netlink) -> io::Result<BTreeSet<Self>> {
        let mut found = BTreeSet::new();
        netlink.ask(XFRM_MSG_GETPOLICY, ALL, &[], |message| found.extend(Self::read(message.content)))?;
        Ok(found)
    }

    /// Reads what [`Self::add`] writes. `None` for a policy of another program.
    fn read(content: &[u8]) -> Option<Self> {
        let (head, attributes) = content.split_first_chunk::<POLICY_BYTES>()?;
        let word = |bytes: &[u8], at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        let source = head.get(16..)?;
        let address = match u16::from_ne_bytes(*head.get(40..)?.first_chunk()?) {
            AF_INET => IpAddr::from(*source.first_chunk::<4>()?),
            _ => IpAddr::from(*source.first_chunk::<16>()?),
        };
        let [way, action] = *head.get(160..)?.first_chunk()?;
        let is_own = word(head, 152)? == PRIORITY
            && action == XFRM_POLICY_BLOCK
            && word(attribute(attributes, XFRMA_MARK)?, 4)? == u32::MAX;
        is_own.then_some(Self { tap: word(head, 52)?, address, way })
    }
}

/// The attribute that limits a policy to packets with the mark 0.
fn unmarked() -> Vec<u8> {
    encode(XFRMA_MARK, &[0, u32::MAX].map(u32::to_ne_bytes).concat())
}
