//! The routing of a simulated host.

use std::collections::BTreeMap;

use blixard_agent_api::routing::{
    AddressLease, Entry, HeldAddresses, Key, MeshKey, RoutingStatus, RoutingUpdate,
};

/// What netd and the kernel of a simulated host have.
#[derive(Debug, Default)]
pub struct SimNetd {
    /// The entries.
    pub entries: BTreeMap<Key, Entry>,
    /// Their number. A netd that has restarted has none.
    pub number: Option<u64>,
    /// The key of its encrypted tunnel.
    pub key: MeshKey,
    /// The kernel has no WireGuard.
    pub lacks_wireguard: bool,
    /// How many updates had all entries.
    pub wholes: usize,
}

impl SimNetd {
    pub(super) fn route(&mut self, update: RoutingUpdate) -> RoutingStatus {
        if update.base.is_none() {
            self.entries.clear();
            self.wholes += 1;
        }
        if update.base.is_none() || update.base == self.number {
            for key in &update.remove {
                self.entries.remove(key);
            }
            self.entries.extend(update.put.into_iter().map(|entry| (entry.key(), entry)));
            self.number = Some(update.number);
        }
        let encrypts = matches!(self.entries.get(&Key::Mesh), Some(Entry::Mesh(mesh)) if mesh.encrypted);
        let problem = (encrypts && self.lacks_wireguard).then(|| (Key::Mesh, "no WireGuard".to_owned()));
        let held = self.entries.keys().filter(|_| update.lease != AddressLease::Unknown);
        let present =
            held.filter_map(|key| if let Key::Address(address) = key { Some(*address) } else { None });
        RoutingStatus {
            number: self.number,
            key: (encrypts && !self.lacks_wireguard).then_some(self.key),
            lacks_wireguard: self.lacks_wireguard,
            addresses: Some(HeldAddresses {
                present: present.collect(),
                expire: matches!(update.lease, AddressLease::Until(_)),
            }),
            problems: problem.into_iter().collect(),
            ..RoutingStatus::default()
        }
    }
}
