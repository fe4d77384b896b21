//! The host's interfaces and their addresses as values.

use std::io;

use blixard_netd_api::Subnet;
use blixard_vmm_api::config::MacAddr;
use rtnetlink::packet_route::address::{AddressHeaderFlags, AddressMessage};

/// Why an interface could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// No connection to the kernel.
    #[error("cannot open a netlink connection")]
    Connect(#[source] io::Error),
    /// The kernel refused.
    #[error("cannot {operation}")]
    Refused {
        /// What was tried, on which interface.
        operation: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// No reply, or an invalid one.
    #[error("no usable reply from the kernel to: {operation}")]
    NoAnswer {
        /// What was tried, on which interface.
        operation: String,
    },
}

/// The kind of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkKind {
    /// A bridge.
    Bridge,
    /// A TUN or TAP.
    Tun,
    /// Anything else.
    Other,
}

/// An interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Its number.
    pub index: u32,
    /// Its name.
    pub name: String,
    /// Its kind.
    pub kind: LinkKind,
    /// Number of the bridge (or similar) it is attached to.
    pub controller: Option<u32>,
    /// Whether it is switched on.
    pub is_up: bool,
    /// Largest packet in bytes.
    pub mtu: u32,
    /// Hardware address.
    pub mac: Option<MacAddr>,
    /// Its group. Interfaces of one network are in the same one.
    pub group: u32,
}

/// An address of an interface.
#[derive(Debug, Clone)]
pub struct Address {
    /// Number of the interface.
    pub index: u32,
    /// The address and the length of its prefix.
    pub subnet: Subnet,
    pub(crate) message: AddressMessage,
}

impl Address {
    /// Whether the host may choose it as the sender of a new connection.
    pub fn is_preferred(&self) -> bool {
        !self.message.header.flags.contains(AddressHeaderFlags::Deprecated)
    }
}
