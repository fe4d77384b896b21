//! The hosts that have joined since the older state.
//!
//! Such a host may run VMs that the state places elsewhere. The memos of the other hosts name it, and the
//! cluster awaits it like a host that the recovery has removed.

use std::collections::BTreeSet;

use super::UnheardRecord;
use crate::{NodeId, State};

impl State {
    /// The names among these that belong to no node, and to no host that has yet to answer.
    pub(super) fn unknown_hosts(&self, names: &BTreeSet<String>) -> BTreeSet<String> {
        let unheard = self.unheard.values().map(|host| &host.name);
        let known: BTreeSet<&String> = self.nodes().map(|node| &node.name).chain(unheard).collect();
        names.iter().filter(|name| !known.contains(name)).cloned().collect()
    }

    /// Awaits the hosts that the stored plan of `node` names.
    pub(super) fn await_newer_hosts(&mut self, node: NodeId, names: &BTreeSet<String>) {
        if !self.is_recovering() || !self.is_unheard(node) {
            return;
        }
        for name in self.unknown_hosts(names) {
            // Another node may have got its former number since the recovery.
            let Some(number) = self.draw_node_number() else { return };
            let host = UnheardRecord { node: number, name, is_newer: true, ..UnheardRecord::default() };
            self.unheard.put(host);
        }
    }

    /// Ends the wait for a name that a known node has taken. That node was renamed after the backup.
    pub(crate) fn forget_newer_host(&mut self, name: &str) {
        let is_named = |host: &UnheardRecord| host.is_newer && host.name == name;
        self.unheard.edit_where(is_named).for_each(|host| host.is_given_up = true);
    }
}
