//! Key, port and peers of the WireGuard device, by generic netlink. Only the kernel keeps the private key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};

use blixard_netd_api::routing::MeshKey;
use netlink_packet_core::{Emitable, NlasIterator, Parseable};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as Allowed,
    WireguardAttribute as Attribute, WireguardCmd, WireguardPeer, WireguardPeerAttribute as OfPeer,
    WireguardPeerFlags,
};

use super::items::Value;
use super::netlink::{GENERIC, Netlink};
use crate::message::{ALL, Message, attribute, encode};
use crate::naming::WIREGUARD;

// From linux/genetlink.h.
const GENL_ID_CTRL: u16 = 16;
const GENL_HDRLEN: usize = 4;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const VERSION: u8 = 1;

/// A connection to the kernel's WireGuard.
pub struct Wireguard {
    netlink: Netlink,
    family: u16,
}

/// The state of the device.
#[derive(Default)]
pub struct Found {
    /// The public key.
    pub key: Option<MeshKey>,
    port: u16,
    /// The peers, each with the number of bytes that came from it.
    pub peers: BTreeMap<MeshKey, (Value, u64)>,
}

impl Wireguard {
    /// Connects. The kernel loads its module for that, and replies `NotFound` if it has none.
    pub fn connect() -> io::Result<Self> {
        let mut netlink = Netlink::connect(GENERIC)?;
        let question =
            [vec![CTRL_CMD_GETFAMILY, VERSION, 0, 0], encode(CTRL_ATTR_FAMILY_NAME, b"wireguard\0")];
        let mut family = None;
        netlink.ask(GENL_ID_CTRL, 0, &question.concat(), |reply| {
            family = attribute(body(reply), CTRL_ATTR_FAMILY_ID).and_then(|id| id.first_chunk().copied());
        })?;
        Ok(Self { netlink, family: u16::from_ne_bytes(family.ok_or(io::ErrorKind::InvalidData)?) })
    }

    pub fn read(&mut self) -> io::Result<Found> {
        let (mut found, mut all) = (Found::default(), Vec::new());
        self.netlink.ask(self.family, ALL, &request(WireguardCmd::GetDevice, None), |reply| {
            for attribute in NlasIterator::new(body(reply)).flatten() {
                match Attribute::parse(&attribute) {
                    Ok(Attribute::PublicKey(key)) => found.key = Some(key),
                    Ok(Attribute::ListenPort(port)) => found.port = port,
                    Ok(Attribute::Peers(peers)) => all.extend(peers),
                    _ => {}
                }
            }
        })?;
        // A peer may continue in the next message. Each piece begins with its key.
        found.peers = all.chunk_by(|a, b| a.first() == b.first()).filter_map(read_peer).collect();
        Ok(found)
    }

    /// Sets the port, and generates a key if the device has none.
    pub fn configure(&mut self, port: u16) -> io::Result<Found> {
        let found = self.read()?;
        if found.port != port {
            self.set(Attribute::ListenPort(port))?;
        }
        if found.key.is_some() {
            return Ok(found);
        }
        // The kernel turns any 32 bytes into a key. This device waits until the generator is seeded.
        let mut secret = [0; 32];
        File::open("/dev/random")?.read_exact(&mut secret)?;
        self.set(Attribute::PrivateKey(secret))?;
        self.read()
    }

    /// Adds, changes or removes a peer. A change keeps its session.
    pub fn write(&mut self, key: MeshKey, value: Option<Value>) -> io::Result<()> {
        let mut peer = vec![OfPeer::PublicKey(key)];
        if let Some(Value::Peer { address, endpoint, keepalive }) = value {
            let allowed = vec![
                Allowed::Family(WireguardAddressFamily::Ipv4),
                Allowed::IpAddr(address),
                Allowed::Cidr(32),
            ];
            peer.extend([
                OfPeer::Flags(WireguardPeerFlags::ReplaceAllowedIps),
                OfPeer::Endpoint(endpoint),
                OfPeer::PersistentKeepalive(keepalive),
                OfPeer::AllowedIps(vec![WireguardAllowedIp(allowed)]),
            ]);
        } else {
            peer.push(OfPeer::Flags(WireguardPeerFlags::RemoveMe));
        }
        self.set(Attribute::Peers(vec![WireguardPeer(peer)]))
    }

    fn set(&mut self, attribute: Attribute) -> io::Result<()> {
        self.netlink.ask(self.family, 0, &request(WireguardCmd::SetDevice, Some(attribute)), |_| {})
    }
}

fn request(command: WireguardCmd, attribute: Option<Attribute>) -> Vec<u8> {
    let attributes: Vec<Attribute> =
        [Attribute::IfName(WIREGUARD.into())].into_iter().chain(attribute).collect();
    let mut bytes = vec![0; attributes.as_slice().buffer_len()];
    attributes.as_slice().emit(&mut bytes);
    [vec![command.into(), VERSION, 0, 0], bytes].concat()
}

fn body(message: Message<'_>) -> &[u8] {
    message.content.get(GENL_HDRLEN..).unwrap_or_default()
}

fn read_peer(pieces: &[WireguardPeer]) -> Option<(MeshKey, (Value, u64))> {
    let (mut key, mut endpoint, mut keepalive, mut received) = (None, None, 0, 0);
    let mut addresses = Vec::new();
    for attribute in pieces.iter().flat_map(|piece| &piece.0) {
        match attribute {
            OfPeer::PublicKey(found) => key = Some(*found),
            OfPeer::Endpoint(found) => endpoint = Some(*found),
            OfPeer::PersistentKeepalive(seconds) => keepalive = *seconds,
            OfPeer::RxBytes(bytes) => received = *bytes,
            OfPeer::AllowedIps(ranges) => {
                addresses.extend(ranges.iter().flat_map(|range| &range.0).filter_map(|part| match part {
                    Allowed::IpAddr(address) => Some(*address),
                    _ => None,
                }));
            }
            _ => {}
        }
    }
    let value = match (addresses.as_slice(), endpoint) {
        (&[address], Some(endpoint)) => Value::Peer { address, endpoint, keepalive },
        _ => Value::Present,
    };
    Some((key?, (value, received)))
}
