//! Lists all interfaces, and reads the kernel's messages about them.
//!
//! rtnetlink decodes all of the about 100 attributes of each interface, which takes most of a second for
//! 10,000 nics. No nic can be made meanwhile. It also refuses a whole message for one attribute that it
//! cannot decode, and those of the host's own interfaces come from any driver and any operator.

use std::io;

use blixard_vmm_api::config::MacAddr;
use rtnetlink::sys::{Socket, SocketAddr};

use crate::datagram::Buffer;
use crate::dump::settled;
use crate::interface::{Link, LinkKind};
use crate::message::{
    ALL, END, FAMILY_HEADER, ROUTE, attribute, attributes, encode, error_of, messages, request,
};

/// RTM_NEWLINK.
pub const NEW_LINK: u16 = 16;
/// RTM_GETLINK.
const GET_LINK: u16 = 18;
/// Size of `struct ifinfomsg` in bytes.
const LINK_HEADER: usize = 16;
/// IFF_UP.
const UP: u32 = 1;
/// IFF_LOWER_UP.
const LOWER_UP: u32 = 1 << 16;
/// IFLA_ADDRESS, IFLA_IFNAME, IFLA_MTU, IFLA_MASTER, IFLA_LINKINFO, IFLA_GROUP and IFLA_EXT_MASK.
const ADDRESS: u16 = 1;
const NAME: u16 = 3;
const MTU: u16 = 4;
const CONTROLLER: u16 = 10;
const INFO: u16 = 18;
const GROUP: u16 = 27;
const MASK: u16 = 29;
/// IFLA_INFO_KIND.
const KIND: u16 = 1;
/// RTEXT_FILTER_SKIP_STATS.
const SKIP_STATS: u32 = 1 << 3;

/// A connection for lists.
#[derive(Debug)]
pub struct Lister {
    socket: Socket,
}

impl Lister {
    /// Connects, in the network namespace of the calling thread.
    ///
    /// # Errors
    /// The system's error.
    pub fn connect() -> io::Result<Self> {
        let socket = Socket::new(ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self { socket })
    }

    /// All interfaces.
    ///
    /// # Errors
    /// The system's error.
    pub fn list(&self) -> io::Result<Vec<Link>> {
        settled(|| self.dump())
    }

    /// Reads the kernel's message about the interface with this number, if there is one.
    ///
    /// # Errors
    /// The system's error.
    pub fn one<T>(&self, index: u32, read: fn(&[u8]) -> Option<T>) -> io::Result<Option<T>> {
        let rest = [&index.to_ne_bytes()[..], &[0; 8], &encode(MASK, &SKIP_STATS.to_ne_bytes())].concat();
        let mut buffer = Buffer::default();
        while buffer.receive(&self.socket).is_ok() {}
        self.socket.send(&request(GET_LINK, 0, 0, 0, &rest), 0)?;
        let reply = messages(buffer.receive(&self.socket)?).next().ok_or(io::ErrorKind::InvalidData)?;
        if reply.kind == NEW_LINK {
            return Ok(read(reply.content));
        }
        match error_of(reply) {
            Err(error) if error.raw_os_error() != Some(nix::libc::ENODEV) => Err(error),
            _ => Ok(None),
        }
    }

    /// The interfaces, and whether none came or went meanwhile.
    fn dump(&self) -> io::Result<(Vec<Link>, bool)> {
        let mut is_whole = true;
        let rest = [&[0; LINK_HEADER - FAMILY_HEADER][..], &encode(MASK, &SKIP_STATS.to_ne_bytes())].concat();
        let (mut links, mut buffer) = (Vec::new(), Buffer::default());
        // A list that failed may have left parts of its reply.
        while buffer.receive(&self.socket).is_ok() {}
        self.socket.send(&request(GET_LINK, ALL, 0, 0, &rest), 0)?;
        loop {
            // The kernel writes its replies during `send` and `recv`, so there is nothing to wait for.
            for message in messages(buffer.receive(&self.socket)?) {
                is_whole &= !message.is_interrupted;
                if END.contains(&message.kind) {
                    return error_of(message).map(|()| (links, is_whole));
                }
                links.extend(read_link(message.content).filter(|_| message.kind == NEW_LINK));
            }
        }
    }
}

/// Reads from a message about an interface whether its link is up.
pub fn read_carrier(content: &[u8]) -> Option<bool> {
    Some(u32::from_ne_bytes(*content.get(8..)?.first_chunk()?) & LOWER_UP != 0)
}

/// Reads a message about an interface.
pub fn read_link(content: &[u8]) -> Option<Link> {
    let number = |bytes: &[u8]| Some(u32::from_ne_bytes(*bytes.first_chunk()?));
    let mut link = Link {
        index: number(content.get(4..)?)?,
        name: String::new(),
        kind: LinkKind::Other,
        controller: None,
        is_up: number(content.get(8..)?)? & UP != 0,
        mtu: 0,
        mac: None,
        group: 0,
    };
    for (kind, value) in attributes(content.get(LINK_HEADER..)?) {
        match kind {
            NAME => link.name = String::from_utf8_lossy(value.strip_suffix(&[0])?).into_owned(),
            CONTROLLER => link.controller = number(value),
            MTU => link.mtu = number(value)?,
            GROUP => link.group = number(value)?,
            ADDRESS => link.mac = value.try_into().ok().map(MacAddr),
            INFO => match attribute(value, KIND) {
                Some(b"bridge\0") => link.kind = LinkKind::Bridge,
                Some(b"tun\0") => link.kind = LinkKind::Tun,
                _ => {}
            },
            _ => {}
        }
    }
    (!link.name.is_empty()).then_some(link)
}
