//! What the server knows at the moment, shared by its tasks.

use std::net::SocketAddr;
use std::sync::{RwLock, RwLockReadGuard};

use blixard_util::locks::ignore_poison;
use tokio::sync::Notify;

use crate::table::Table;

/// VMs and name servers.
#[derive(Debug, Default)]
pub struct Known {
    table: RwLock<Table>,
    servers: RwLock<Vec<SocketAddr>>,
    /// Notified of each change.
    pub changed: Notify,
}

impl Known {
    /// The VMs, locked for reading. Drop the guard soon.
    pub fn table(&self) -> RwLockReadGuard<'_, Table> {
        ignore_poison(self.table.read())
    }

    /// Changes what is known of VMs. `change` returns whether it changed anything.
    pub fn change(&self, change: impl FnOnce(&mut Table) -> bool) {
        let mut table = ignore_poison(self.table.write());
        let changed = change(&mut table);
        drop(table);
        if changed {
            self.changed.notify_one();
        }
    }

    /// The name servers of the host.
    pub fn servers(&self) -> Vec<SocketAddr> {
        ignore_poison(self.servers.read()).clone()
    }

    /// Replaces the name servers of the host.
    pub fn set_servers(&self, servers: Vec<SocketAddr>) {
        let mut now = ignore_poison(self.servers.write());
        if *now != servers {
            *now = servers;
            self.changed.notify_one();
        }
    }
}
