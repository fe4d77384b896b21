//! Reads and writes the slots of the kernel's tables.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use blixard_netd_api::Subnet;
use nix::libc::{EEXIST, ENODEV, ENOENT, ESRCH, RTM_GETRULE};

use super::items::{Devices, Rule, Slot, Value};
use super::netlink::{Netlink, ROUTE};
use super::wire;
use super::wireguard::Wireguard;
use crate::check;
use crate::message::ALL;
use crate::naming::PREFIX_MIN;

/// A connection to the kernel's tables.
pub struct Tables {
    netlink: Netlink,
    /// The number of the VXLAN device, or 0.
    vxlan: u32,
    has_peers: bool,
}

impl Tables {
    pub fn connect(devices: Option<Devices>) -> io::Result<Self> {
        let (vxlan, has_peers) = devices.map_or((0, false), |found| (found.vxlan, found.wireguard.is_some()));
        Ok(Self { netlink: Netlink::connect(ROUTE)?, vxlan, has_peers })
    }

    /// What is in the slots of the mesh.
    pub fn read(&mut self) -> io::Result<BTreeMap<Slot, Value>> {
        let mut found = BTreeMap::new();
        self.list(|slot, value| found.extend(slot.is_ours().then_some((slot, value))))?;
        if self.has_peers {
            let peers = Wireguard::connect()?.read()?.peers;
            found.extend(peers.into_iter().map(|(key, (value, _))| (Slot::Peer(key), value)));
        }
        Ok(found)
    }

    /// The rules of all programs.
    pub fn rules(&mut self) -> io::Result<BTreeSet<Rule>> {
        let mut found = BTreeSet::new();
        self.netlink.ask(RTM_GETRULE, ALL, &[0; wire::HEAD], |message| {
            if let Some((Slot::Rule(rule), _)) = wire::read(message, 0) {
                found.insert(*rule);
            }
        })?;
        Ok(found)
    }

    /// Finds a range that overlaps a route of another program. Returns both. The kernel itself adds a route
    /// for the IPv6 address of the device `own`.
    pub fn overlap(&mut self, ranges: &[Subnet], own: Option<u32>) -> io::Result<Option<(Subnet, Subnet)>> {
        let mut found = None;
        self.list(|slot, value| {
            if let (&Slot::Route { to, prefix: prefix @ PREFIX_MIN.., .. }, Value::Next { device, .. }) =
                (&slot, value)
                && !slot.is_ours()
                && (own.is_none() || device != own)
            {
                let route = Subnet { gateway: to, prefix };
                found =
                    found.or(ranges.iter().find(|range| check::overlap(**range, route)).map(|r| (*r, route)));
            }
        })?;
        Ok(found)
    }

    /// Fills or empties a slot. It is not an error if it is so already.
    pub fn write(&mut self, slot: &Slot, value: Option<Value>) -> io::Result<()> {
        if let Slot::Peer(key) = slot {
            return Wireguard::connect()?.write(*key, value);
        }
        let Some((kind, flags, content)) = wire::write(slot, value, self.vxlan) else { return Ok(()) };
        self.netlink.ask(kind, flags, &content, |_| {}).or_else(|error| match (value, error.raw_os_error()) {
            (Some(_), Some(EEXIST)) | (None, Some(ENOENT | ESRCH | ENODEV)) => Ok(()),
            _ => Err(error),
        })
    }

    fn list(&mut self, mut each: impl FnMut(Slot, Value)) -> io::Result<()> {
        wire::LISTS.iter().try_for_each(|(kind, head)| {
            self.netlink.ask(*kind, ALL, head, |message| {
                if let Some((slot, Some(value))) = wire::read(message, self.vxlan) {
                    each(slot, value);
                }
            })
        })
    }
}
