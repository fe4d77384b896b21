//! Polls the parts of the report that have no event: shares, devices, refused databases and full disks.

use std::thread;
use std::time::Duration;

use blixard_agent_api::reserve;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::{FULL_DISK, Host};
use crate::share::{daemon, declared};
use crate::vm::Vm;

/// Time between two checks. Neither the folder nor the program need exist, so they cannot be watched.
const PAUSE: Duration = Duration::from_secs(1);

impl Host {
    /// Reports whether the agent can write its records only with its reserve.
    pub fn note_full_disk(&self) {
        let state = &self.config.state;
        let problem = reserve::is_disk_full(state)
            .then(|| format!("the disk of {} is full; remove VMs, or make it larger", state.display()));
        self.problem(FULL_DISK, problem);
    }

    /// Only the first one of each start counts, because the cluster replicates it.
    fn note_refused_databases(&self) {
        let vms = self.core().with_virtiofsd.clone();
        for vm in vms {
            let has_none = |it: &Vm| it.vmm.is_running() && it.start.refused_database.is_none();
            let is_wanted = self.core().vms.get(&vm).is_some_and(|it| has_none(it));
            if is_wanted && let Some(name) = daemon::refused_database(&self.config.sockets_of(vm)) {
                tracing::warn!(%vm, file = name, "a VM cannot write to a database that another one has open");
                self.change_known(vm, |entry| entry.start.refused_database = Some(name));
            }
        }
    }

    /// What the host stores for each disk that is getting full, in steps of 256 MiB. A guest reports such a
    /// disk before it has written its cache.
    fn stored_steps(&self) -> Vec<(VmId, Option<u64>)> {
        let filling = {
            let mut core = self.core();
            let reports = core.with_filling_disk.iter().filter_map(|vm| core.vms.get(vm)?.report());
            let disks: Vec<_> =
                reports.flat_map(|it| it.filling.iter().map(|(disk, _)| (it.vm, *disk))).collect();
            core.with_filling_disk = disks.iter().map(|(vm, _)| *vm).collect();
            disks
        };
        filling.into_iter().map(|(vm, disk)| (vm, self.disks.used_bytes(disk).map(|it| it >> 28))).collect()
    }

    /// Reports changes until the agent ends.
    pub fn poll_for_report(&self) -> ! {
        let mut stored_before = vec![];
        loop {
            thread::sleep(PAUSE);
            self.note_refused_databases();
            self.note_full_disk();
            let (now, _) = declared::read(&self.config);
            let before = std::mem::replace(&mut *ignore_poison(self.sharing.lock()), now.clone());
            let devices = crate::passthrough::inventory(&self.config.devices);
            let devices_before = std::mem::replace(&mut *ignore_poison(self.devices.lock()), devices.clone());
            let stored = self.stored_steps();
            if before != now || devices_before != devices || stored_before != stored {
                let mut core = self.core();
                stored.iter().for_each(|(vm, _)| core.note_change(*vm));
                stored_before = stored;
                core.count_change();
                self.notify_report();
            }
        }
    }
}
