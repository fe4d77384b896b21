//! Polls the parts of the report that have no event: shares, devices and full disks.

use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::reserve;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::{FULL_DISK, Host};
use crate::share::{declared, offers};

/// Time between two checks. Neither the folder nor the program need exist, so they cannot be watched.
const PAUSE: Duration = Duration::from_secs(1);
/// Time between two cleanings of the offers.
const CLEANING_PAUSE: Duration = Duration::from_hours(1);

impl Host {
    /// Reports whether the agent can write its records only with its reserve.
    pub fn note_full_disk(&self) {
        let state = &self.config.state;
        let problem = reserve::is_disk_full(state)
            .then(|| format!("the disk of {} is full; remove VMs, or make it larger", state.display()));
        self.problem(FULL_DISK, problem);
    }

    /// Drops the offers of users that nothing has used for long.
    pub fn clean_offers(&self) {
        let plan = self.core().plan.clone();
        offers::clean(&self.config.state, plan.as_deref());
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
        let mut cleans_at = Instant::now();
        loop {
            if cleans_at <= Instant::now() {
                self.clean_offers();
                cleans_at = Instant::now() + CLEANING_PAUSE;
            }
            thread::sleep(PAUSE);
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
