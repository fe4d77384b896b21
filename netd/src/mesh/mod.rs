//! The tunnels to other hosts, and the routes to their VMs.
//!
//! `items` derives what the kernel must have for each entry. A change writes only the items of its entries.
//! After damage, netd reads all items back and writes those that differ.

mod conflict;
mod devices;
mod items;
mod marks;
pub(crate) mod netlink;
mod tables;
mod uplink;
mod watch;
pub(crate) mod wire;
mod wireguard;

use std::collections::BTreeMap;
use std::io;

use blixard_netd_api::linked::is_linked;
use blixard_netd_api::routing::{Entry, Key, MeshIndex, MeshKey, MeshSpec};
use blixard_util::errors::chain;
use blixard_vmm_api::config::MacAddr;

use self::items::{Devices, Layout};
pub(crate) use self::items::{MAIN, NOWHERE, RULE_NEARBY, Rule, Slot, Value, ranges};
pub use self::marks::Marks;
pub(crate) use self::marks::{ADMITTED, PASSED, SEEN, WAYS_MAX};
pub(crate) use self::tables::Tables;
use self::uplink::Uplink;
pub(crate) use self::uplink::first_address;
pub(crate) use self::watch::Watch;
use self::wireguard::Wireguard;
use crate::error::ChangeError;
use crate::interface::LinkError;
use crate::link::Links;
use crate::naming::{VXLAN, WIREGUARD};
use crate::routing::{Before, Entries};

/// The hardware address of the VXLAN device of a host.
pub fn mac(index: MeshIndex) -> MacAddr {
    let [high, low] = index.to_be_bytes();
    MacAddr([0x02, b'b', b'x', b'm', high, low])
}

/// The UDP ports that the tunnels use.
pub fn ports(spec: &MeshSpec) -> impl Iterator<Item = u16> {
    spec.encrypted.then_some(spec.wireguard_port).into_iter().chain([spec.vxlan_port])
}

/// The tunnels that this host has, or is about to get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnels {
    /// Their settings.
    pub spec: MeshSpec,
    /// The largest packet of a guest that passes them in one piece, in bytes.
    pub mtu: u32,
}

/// The mesh of this host.
#[derive(Default)]
pub(crate) struct Mesh {
    pub marks: Marks,
    layout: Option<Layout>,
    written: BTreeMap<Slot, Value>,
    /// Whether the kernel may differ from `written`.
    pub is_stale: bool,
    /// Whether the last survey ended before it knew which tunnels there are.
    pub is_unknown: bool,
    /// The public key of this host.
    pub key: Option<MeshKey>,
    pub lacks_wireguard: bool,
    /// Why there are no working devices.
    pub failure: Option<String>,
    /// Why the items of entries are missing.
    pub problems: BTreeMap<Key, String>,
}

/// Whether this is a peer that is reached through `blixard-link`. It may need another device.
pub fn is_linked_peer(entry: &Entry) -> bool {
    matches!(entry, Entry::Peer(peer) if is_linked(peer.endpoint))
}

impl Mesh {
    pub fn new(marks: Marks) -> Self {
        Self { marks, ..Self::default() }
    }

    pub fn tunnels(&self) -> Option<Tunnels> {
        let Layout { spec, uplink, .. } = self.layout.as_ref()?;
        Some(Tunnels { spec: spec.clone(), mtu: devices::inner_mtu(spec, uplink) })
    }

    /// Whether devices must be created.
    pub fn lacks_devices(&self) -> bool {
        self.layout.is_some() && self.devices().is_none()
    }

    fn devices(&self) -> Option<Devices> {
        self.layout.as_ref()?.devices
    }

    /// Looks at the host, and removes or repairs the devices. With `may_create` it also creates them.
    pub fn survey(&mut self, entries: &Entries, may_create: bool) {
        let before = self.layout.clone();
        self.is_unknown = true;
        let result = match entries.get(&Key::Mesh) {
            Some(Entry::Mesh(spec)) => {
                self.ensure_devices(spec, entries.values().any(is_linked_peer), may_create)
            }
            _ => self.remove_devices(),
        };
        self.failure = result.err().map(|error| chain(&error));
        self.is_stale |= self.layout != before;
    }

    fn remove_devices(&mut self) -> Result<(), ChangeError> {
        let links = Links::connect()?;
        [VXLAN, WIREGUARD].iter().try_for_each(|name| devices::remove_unless(&links, name, None))?;
        (self.layout, self.key, self.is_unknown) = (None, None, false);
        Ok(())
    }

    fn ensure_devices(
        &mut self,
        spec: &MeshSpec,
        has_linked_peers: bool,
        may_create: bool,
    ) -> Result<(), ChangeError> {
        self.lacks_wireguard =
            Wireguard::connect().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let links = Links::connect()?;
        let addresses = links.addresses()?;
        let uplink = Uplink::read(&links, &addresses, spec)?;
        let wanted =
            devices::Wanted { links: &links, spec, uplink: &uplink, addresses: &addresses, has_linked_peers };
        let old = self.layout.as_ref().map(|old| old.spec.clone());
        if let Some(conflict) = conflict::find(&wanted, old.as_ref())? {
            // The old tunnels stay, unless they would send plain text that must now be encrypted.
            match old.filter(|old| old.encrypted || !spec.encrypted) {
                Some(old) => self.ensure_devices(&old, has_linked_peers, may_create)?,
                None => self.remove_devices()?,
            }
            return Err(ChangeError::Conflict(conflict));
        }
        let is_there = wanted.remove_unfit()?;
        self.is_unknown = false;
        // If a repair fails, the routes over the devices stay.
        let devices = self.devices().filter(|_| is_there);
        self.key = self.key.filter(|_| is_there);
        let layout = self.layout.insert(Layout {
            spec: spec.clone(),
            uplink: uplink.clone(),
            marks: self.marks,
            devices,
        });
        if is_there || may_create {
            let (devices, found) = wanted.ensure()?;
            (layout.devices, self.key) = (Some(devices), found.key);
            // WireGuard does not announce changes. Endpoints may differ, because it follows its peers.
            let address =
                |value: &Value| if let Value::Peer { address, .. } = value { Some(*address) } else { None };
            let written = self.written.iter().take_while(|(slot, _)| matches!(slot, Slot::Peer(_)));
            let found = found.peers.iter().map(|(key, (value, _))| (Slot::Peer(*key), address(value)));
            self.is_stale |= found.ne(written.map(|(slot, value)| (slot.clone(), address(value))));
        }
        Ok(())
    }

    /// Writes the items of the entries that have changed, or of all if the kernel may have others.
    pub fn write(&mut self, entries: &Entries, before: &Before) {
        if before.is_empty() && !self.is_stale {
            return;
        }
        let result = self.write_items(entries, before).map_err(refused("change the routes of the mesh"));
        self.is_stale = result.is_err();
        self.problems.extend(result.err().map(|error| (Key::Mesh, chain(&error))));
    }

    fn write_items(&mut self, entries: &Entries, before: &Before) -> io::Result<()> {
        let mut tables = Tables::connect(self.devices())?;
        let items = |entry| self.layout.as_ref().map_or(Ok(Vec::new()), |layout| layout.items(entry));
        let (mut old, keys): (BTreeMap<Slot, Value>, Vec<&Key>) = if self.is_stale {
            self.written.clear();
            self.problems.clear();
            (tables.read()?, entries.keys().collect())
        } else {
            let slots = before.values().flatten().flat_map(|entry| items(entry).unwrap_or_default());
            (
                slots.filter_map(|(slot, _)| self.written.remove_entry(&slot)).collect(),
                before.keys().collect(),
            )
        };
        for key in keys {
            self.problems.remove(key);
            let result = entries.get(key).map_or(Ok(Vec::new()), items);
            self.problems.extend(result.as_ref().err().map(|problem| (key.clone(), problem.clone())));
            for (slot, value) in result.unwrap_or_default() {
                if old.get(&slot) != Some(&value)
                    && let Err(error) = tables.write(&slot, Some(value))
                {
                    self.problems.insert(key.clone(), format!("the kernel refuses {slot:?}: {error}"));
                    continue;
                }
                old.remove(&slot);
                self.written.insert(slot, value);
            }
        }
        old.keys().try_for_each(|slot| tables.write(slot, None))
    }

    /// Notes a failure if the host ignores the routes that were written. The kernel puts a new rule without a
    /// priority before all others.
    pub fn verify(&mut self) {
        let Some(Layout { spec, devices: Some(devices), .. }) = &self.layout else { return };
        let found = Links::connect().and_then(|links| links.route(spec.range.into()));
        if found.is_ok_and(|route| route.and_then(|route| route.index) != Some(devices.vxlan)) {
            self.failure.get_or_insert(format!(
                "a routing rule of another program hides the routes of the mesh; find it with `ip rule`, and \
                 give it a priority above {RULE_NEARBY}"
            ));
        }
    }

    /// The bytes that WireGuard has received from each peer.
    pub fn received(&self, entries: &Entries) -> Vec<(MeshIndex, u64)> {
        let found = self.key.and_then(|_| Wireguard::connect().ok()?.read().ok()).unwrap_or_default();
        let count = |(_, entry): (&Key, &Entry)| match entry {
            Entry::Peer(peer) => Some((peer.index, found.peers.get(&peer.key?)?.1)),
            _ => None,
        };
        entries.range(Key::Peer(0)..=Key::Peer(MeshIndex::MAX)).filter_map(count).collect()
    }
}

pub(crate) fn refused(operation: &str) -> impl Fn(io::Error) -> LinkError {
    move |source| LinkError::Refused { operation: operation.into(), source }
}
