//! Reports when interfaces or the packet filter change, by the kernel's notifications. netd's own changes are
//! among them.

use std::collections::BTreeMap;
use std::io;
use std::ops::BitOrAssign;
use std::os::fd::AsFd;
use std::time::Duration;

use blixard_netd_api::spec::INTERFACE_PREFIX;
use nix::errno::Errno;
use nix::libc::ENOBUFS;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use rtnetlink::sys::Socket;

use crate::datagram::Buffer;
use crate::generation::{NEW as NEW_GENERATION, PROTOCOL as NETFILTER};
use crate::interface::Link;
use crate::link_list::{NEW_LINK, read_link};
use crate::message::{FAMILY_HEADER, Message, ROUTE, attribute, messages};
use crate::table::is_ours;

/// How long netd waits after a change by another program: most make several in a row.
pub(crate) const SETTLE_PAUSE: Duration = Duration::from_millis(50);
/// RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR.
const ROUTE_GROUPS: [u32; 3] = [1, 5, 9];
/// NFNLGRP_NFTABLES.
pub const FILTER_GROUP: u32 = 7;
/// RTM_DELLINK.
const DELETE_LINK: u16 = 17;

/// Subsystem nf_tables in the high byte.
const TABLES: u16 = 10 << 8;
const NEW_CHAIN: u16 = TABLES | 3;
const NEW_RULE: u16 = TABLES | 6;
const DELETE_RULE: u16 = TABLES | 8;
/// The name of the table is the first attribute of all notifications but [`NEW_GENERATION`].
const TABLE_NAME: u16 = 1;
/// NFTA_RULE_CHAIN.
const RULE_CHAIN: u16 = 2;
/// NFTA_CHAIN_HOOK, which only base chains have.
const CHAIN_HOOK: u16 = 4;

/// Names that base chains usually have.
const BASE_CHAINS: [&[u8]; 2] = [b"forward", b"input"];

/// Room for notifications in a socket, in bytes. The default has room for those of about 10 nics, and each
/// loss costs a look at all interfaces.
const ROOM: usize = 8 << 20;
/// Pause after an unexpected error of a socket.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// Most interfaces that are noted by name.
const NAMES_MAX: usize = 4096;

/// What has changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Interfaces with our prefix, by their name.
    pub interfaces: BTreeMap<String, Seen>,
    /// Addresses.
    pub addresses: bool,
    /// Notifications were lost, so any interface may have changed.
    pub missed: bool,
    /// netd's tables.
    pub own_tables: bool,
    /// Tables of others, so that they may drop packets that they accepted before.
    pub other_tables: bool,
}

/// What the last notification says about an interface. It saves a question for each new nic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seen {
    /// How it is now.
    There(Link),
    /// It was removed.
    Gone,
    /// Something of it has changed, for example its place on a bridge.
    Changed,
}

impl Changes {
    fn all() -> Self {
        let interfaces = BTreeMap::new();
        Self { interfaces, addresses: true, missed: true, own_tables: true, other_tables: true }
    }

    /// Whether anything has changed.
    pub fn any(&self) -> bool {
        *self != Self::default()
    }

    /// Reads a datagram of rtnetlink.
    fn of_links(datagram: &[u8]) -> Self {
        let mut found = Self::default();
        for message in messages(datagram) {
            if ![NEW_LINK, DELETE_LINK].contains(&message.kind) {
                found.addresses = true;
                continue;
            }
            let link = read_link(message.content).filter(|link| link.name.starts_with(INTERFACE_PREFIX));
            let Some(link) = link else { continue };
            // Notifications of a bridge about its ports have another family, and lack most attributes.
            let seen = match message.content.first() {
                Some(0) if message.kind == DELETE_LINK => Seen::Gone,
                Some(0) => Seen::There(link.clone()),
                _ => Seen::Changed,
            };
            found.interfaces.insert(link.name, seen);
        }
        found
    }

    /// Reads a datagram of nf_tables.
    fn of_filter(datagram: &[u8]) -> Self {
        let mut found = Self::default();
        for message in messages(datagram).filter(|message| message.kind != NEW_GENERATION) {
            let attributes = message.content.get(FAMILY_HEADER..).unwrap_or_default();
            let text = |kind| attribute(attributes, kind).and_then(|value| value.strip_suffix(&[0]));
            if own_table(message).is_some() {
                found.own_tables = true;
                continue;
            }
            // Other changes cannot block guests, and some programs make many of them: sets, and chains for
            // their own purposes.
            found.other_tables |= match message.kind {
                NEW_CHAIN => attribute(attributes, CHAIN_HOOK).is_some(),
                NEW_RULE | DELETE_RULE => text(RULE_CHAIN)
                    .is_some_and(|c| BASE_CHAINS.iter().any(|base| c.eq_ignore_ascii_case(base))),
                _ => false,
            };
        }
        found
    }
}

/// The table of netd that a notification of nf_tables is about.
pub fn own_table(message: Message<'_>) -> Option<&str> {
    let name = attribute(message.content.get(FAMILY_HEADER..)?, TABLE_NAME)?.strip_suffix(&[0])?;
    std::str::from_utf8(name).ok().filter(|name| is_ours(name))
}

impl BitOrAssign for Changes {
    fn bitor_assign(&mut self, other: Self) {
        self.interfaces.extend(other.interfaces);
        if self.interfaces.len() > NAMES_MAX {
            self.interfaces.clear();
            self.missed = true;
        }
        self.addresses |= other.addresses;
        self.missed |= other.missed;
        self.own_tables |= other.own_tables;
        self.other_tables |= other.other_tables;
    }
}

/// Opens a socket that receives the notifications of these groups.
pub fn subscribe(protocol: i32, groups: &[u32]) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    if let Err(error) = setsockopt(&socket, RcvBufForce, &ROOM) {
        tracing::debug!(%error, "cannot enlarge the buffer for notifications");
    }
    groups.iter().try_for_each(|group| socket.add_membership(*group))?;
    Ok(socket)
}

/// Receives the kernel's notifications.
#[derive(Debug)]
pub struct Listener {
    links: Socket,
    filter: Socket,
}

impl Listener {
    /// Listens in the network namespace of the calling thread.
    ///
    /// # Errors
    /// The system's error.
    pub fn open() -> io::Result<Self> {
        Ok(Self { links: subscribe(ROUTE, &ROUTE_GROUPS)?, filter: subscribe(NETFILTER, &[FILTER_GROUP])? })
    }

    /// Waits for notifications, and returns what those that have arrived say.
    pub fn wait(&self) -> Changes {
        let mut sockets =
            [&self.links, &self.filter].map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN));
        match poll(&mut sockets, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(_) => std::thread::sleep(ERROR_PAUSE),
        }
        self.arrived()
    }

    /// Returns what the notifications say that have arrived by now.
    pub fn arrived(&self) -> Changes {
        let mut changes = Changes::default();
        for (socket, read) in
            [(&self.links, Changes::of_links as fn(&[u8]) -> Changes), (&self.filter, Changes::of_filter)]
        {
            let mut buffer = Buffer::default();
            loop {
                match buffer.receive(socket) {
                    Ok(datagram) => changes |= read(datagram),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    // More notifications than the socket can hold; some are lost.
                    Err(error) if error.raw_os_error() == Some(ENOBUFS) => changes |= Changes::all(),
                    Err(error) => {
                        tracing::warn!(%error, "cannot receive notifications of the kernel");
                        std::thread::sleep(ERROR_PAUSE);
                        changes |= Changes::all();
                        break;
                    }
                }
            }
        }
        changes
    }
}
