//! The scopes of published ports.

use super::{Attachments, Port};
use crate::port_scope::PortScope;

impl Port {
    /// Whether its address is a loopback one. Users mean one machine by that, so its default is `host`.
    pub fn is_loopback(&self) -> bool {
        self.address.is_some_and(|address| address.is_loopback())
    }

    /// Whether it takes the place of an earlier port, possibly with another address, range or target.
    fn succeeds(&self, earlier: &Self) -> bool {
        let overlaps = self.host <= earlier.last_choice() && earlier.host <= self.last_choice();
        let is_chosen = self.host == 0 || earlier.host == 0;
        self.protocol == earlier.protocol
            && self.is_loopback() == earlier.is_loopback()
            && if is_chosen { self.vm == earlier.vm } else { overlaps }
    }
}

impl Attachments {
    /// The scopes of all its ports, and that for the exposed ports if it publishes them.
    pub fn scopes_mut(&mut self) -> impl Iterator<Item = &mut Option<PortScope>> {
        let exposed = self.publish_exposed.then_some(&mut self.exposed_scope);
        self.ports.iter_mut().map(|port| &mut port.scope).chain(exposed)
    }

    /// Gives this scope to all ports that have none.
    pub fn fill_scopes(&mut self, default: PortScope) {
        self.scopes_mut().for_each(|scope| *scope = scope.or(Some(default)));
    }

    /// Gives each port without a scope that of the `earlier` port whose place it takes.
    pub fn keep_scopes(&mut self, earlier: &[Port]) {
        for port in self.ports.iter_mut().filter(|port| port.scope.is_none()) {
            // Among several, the same port counts, or else the narrowest scope.
            let rank = |known: &&Port| (!known.fulfils(port), known.scope == Some(PortScope::Cluster));
            let same = earlier.iter().filter(|known| port.succeeds(known)).min_by_key(rank);
            port.scope = same.and_then(|known| known.scope);
        }
    }
}
