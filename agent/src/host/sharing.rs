//! Keeps the report's shares and refused databases up to date.

use std::thread;
use std::time::Duration;

use blixard_util::locks::ignore_poison;

use super::Host;
use crate::share::{daemon, declared, devices};
use crate::vm::Vm;

/// Time between two checks. Neither the folder nor the program need exist, so they cannot be watched.
const PAUSE: Duration = Duration::from_secs(1);

impl Host {
    /// Only the first one of each start counts, because the cluster replicates it.
    fn note_refused_databases(&self) {
        let plans: Vec<_> = self.core().planned.values().cloned().collect();
        for vm in plans.iter().filter(|plan| !devices::planned(plan).is_empty()).map(|plan| plan.vm) {
            let has_none = |it: &Vm| it.vmm.is_running() && it.start.refused_database.is_none();
            let is_wanted = self.core().vms.get(&vm).is_some_and(has_none);
            if is_wanted && let Some(name) = daemon::refused_database(&self.config.sockets_of(vm)) {
                tracing::warn!(%vm, file = name, "a VM cannot write to a database that another one has open");
                self.change_known(vm, |entry| entry.start.refused_database = Some(name));
            }
        }
    }

    /// Reports changed declarations and a newly installed virtiofsd, until the agent ends.
    pub fn follow_shares(&self) -> ! {
        loop {
            thread::sleep(PAUSE);
            self.note_refused_databases();
            let (now, _) = declared::read(&self.config);
            let before = std::mem::replace(&mut *ignore_poison(self.sharing.lock()), now.clone());
            if before != now {
                self.core().count_change();
                self.notify_report();
            }
        }
    }
}
