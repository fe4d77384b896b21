//! netd's copy of the entries, and the updates that change it. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_netd_api::routing::{Entry, Key, PoolAddress, RoutingUpdate};

use super::check;

/// Valid entries.
pub type Entries = BTreeMap<Key, Entry>;
/// The keys of a change, each with the entry that it had before.
pub type Before = BTreeMap<Key, Option<Entry>>;

/// What the node has sent.
#[derive(Default)]
pub struct Routing {
    /// `None` until netd has all entries.
    pub number: Option<u64>,
    pub entries: Entries,
    /// The pool addresses. Only [`Self::admit`] makes entries of them.
    pub pool: BTreeMap<IpAddr, PoolAddress>,
    /// Why entries were left out.
    pub invalid: BTreeMap<Key, String>,
    /// The index of the next part, and the parts before it as one update.
    begun: Option<(u32, RoutingUpdate)>,
}

impl Routing {
    /// Returns the update if it is complete and follows the current one.
    pub fn accept(&mut self, mut update: RoutingUpdate) -> Option<RoutingUpdate> {
        if let Some(part) = update.part {
            let begun = self.begun.take();
            if part.index > 0 {
                let (_, mut first) = begun.filter(|(next, first)| {
                    (*next, first.base, first.number) == (part.index, update.base, update.number)
                })?;
                first.put.append(&mut update.put);
                first.remove.append(&mut update.remove);
                update = first;
            }
            if !part.is_last {
                self.begun = Some((part.index.saturating_add(1), update));
                return None;
            }
        }
        (update.base.is_none() || update.base == self.number).then_some(update)
    }

    /// Applies an accepted update. Returns what a difference has changed, and nothing for a whole routing.
    ///
    /// A wrong entry counts as absent, so that it does not hold up the others. Wrong settings of the mesh
    /// are an error that changes nothing, because their absence would remove the tunnels.
    pub fn apply(&mut self, update: RoutingUpdate) -> Result<Before, String> {
        update.put.iter().filter(|entry| matches!(entry, Entry::Mesh(_))).try_for_each(check::entry)?;
        if update.base.is_none() {
            *self = Self::default();
        }
        self.number = Some(update.number);
        let mut before = Before::new();
        let removed = update.remove.into_iter().map(|key| (key, None));
        for (key, entry) in removed.chain(update.put.into_iter().map(|entry| (entry.key(), Some(entry)))) {
            self.invalid.remove(&key);
            if let Key::Address(address) = &key {
                self.pool.remove(address);
            }
            let old = self.entries.remove(&key);
            if update.base.is_some() {
                before.entry(key.clone()).or_insert(old);
            }
            match (entry.as_ref().map_or(Ok(()), check::entry), entry) {
                (Ok(()), Some(Entry::Address(held))) => self.pool.extend([(held.address, held)]),
                (Ok(()), entry) => self.entries.extend(entry.map(|entry| (key, entry))),
                (Err(problem), _) => self.invalid.extend([(key, problem)]),
            }
        }
        before.retain(|key, old| self.entries.get(key) != old.as_ref());
        Ok(before)
    }

    /// Makes entries of the pool addresses that this host can hold, and of no others. Adds that to `before`.
    pub fn admit(&mut self, is_ours: impl Fn(IpAddr) -> bool, before: &mut Before) {
        for (address, held) in &self.pool {
            let (key, now) =
                (Key::Address(*address), is_ours(*address).then(|| Entry::Address(held.clone())));
            let last = self.entries.remove(&key);
            let old = before.remove(&key).unwrap_or(last);
            if old != now {
                before.insert(key.clone(), old);
            }
            self.entries.extend(now.map(|entry| (key, entry)));
        }
    }
}
