//! Notices when another program changes the devices, routes, rules or neighbours of the mesh.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::libc::{RTM_DELADDR, RTM_DELLINK, RTM_NEWLINK};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rtnetlink::sys::Socket;

use super::netlink::ROUTE;
use super::{Mesh, wire};
use crate::changes::subscribe;
use crate::datagram::Buffer;
use crate::message::messages;

/// RTNLGRP_LINK and RTNLGRP_NEIGH, then addresses, routes and rules of IPv4 and of IPv6.
const GROUPS: [u32; 8] = [1, 3, 5, 7, 8, 9, 11, 19];

/// Receives the kernel's notifications.
pub struct Watch(Socket);

impl Watch {
    pub fn open() -> io::Result<Self> {
        subscribe(ROUTE, &GROUPS).map(Self)
    }

    /// Waits for a notification, at most for `limit`.
    pub fn wait(&self, limit: Duration) {
        let limit = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        // After an error the caller only looks earlier.
        let _ = poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], limit);
    }

    /// Reads the notifications that have arrived. Returns whether the kernel may differ from what `mesh` has
    /// written. Its own changes agree with that, so they cause no look at all routes.
    pub fn shows_damage(&self, mesh: &Mesh) -> bool {
        let (vxlan, wireguard) = mesh.devices().map_or((0, None), |found| (found.vxlan, found.wireguard));
        let (mut last, mut is_damaged) = (BTreeMap::new(), false);
        let mut buffer = Buffer::default();
        loop {
            let datagram = buffer.receive(&self.0);
            if let Err(error) = &datagram {
                is_damaged |= error.kind() != io::ErrorKind::WouldBlock;
                // This error means that notifications were lost. Older ones are still waiting.
                if error.raw_os_error() != Some(nix::libc::ENOBUFS) {
                    break;
                }
            }
            for message in messages(datagram.unwrap_or_default()) {
                // The kernel does not announce the IPv4 routes that vanish with a device or its address.
                if [RTM_NEWLINK, RTM_DELLINK, RTM_DELADDR].contains(&message.kind) {
                    let is_about = |device: u32| message.content.get(4..8) == Some(&device.to_ne_bytes());
                    is_damaged |= is_about(vxlan) || wireguard.is_some_and(is_about);
                }
                last.extend(wire::read(message, vxlan).filter(|(slot, _)| slot.is_ours()));
            }
        }
        is_damaged || last.iter().any(|(slot, value)| mesh.written.get(slot) != value.as_ref())
    }
}
