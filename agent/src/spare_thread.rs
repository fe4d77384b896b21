//! The thread that prepares spare disks and VMMs while processors are free, and ends unneeded VMMs.

use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;

use crate::host::Host;
use crate::template::spare;

/// Time between two checks for free processors, and for spares that are no longer needed.
const CHECK_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the agent ends.
pub fn run(host: &Host) -> ! {
    let mut was_busy = false;
    let mut just_prepared_disks = false;
    loop {
        let cpus = usize::try_from(host.cpus()).unwrap_or(usize::MAX);
        let mut core = host.core();
        if core.spares.is_idle() && !core.wants_spare_disks {
            was_busy = false;
            drop(ignore_poison(host.spare_wanted.wait(core)));
            continue;
        }
        let unneeded = core.spares.remove_unneeded(Instant::now());
        if !unneeded.is_empty() {
            core.spares.are_ending = true;
            drop(core);
            unneeded.iter().for_each(|spare| spare.vmm.end());
            host.core().spares.are_ending = false;
            continue;
        }
        // Do not compete with starts for processors. Skip one more round, so that their workloads can begin.
        let is_busy = core.starting() >= cpus;
        let may_prepare = !is_busy && !was_busy;
        was_busy = is_busy;
        // Each start asks for disks again. Without turns, steady starts would leave no time for VMMs.
        let prefer_vmm = may_prepare && (std::mem::take(&mut just_prepared_disks) || !core.wants_spare_disks);
        if prefer_vmm && let Some(shape) = core.spares.next_wanted() {
            drop(core);
            spare::provide(host, &shape);
        } else if may_prepare && std::mem::take(&mut core.wants_spare_disks) {
            drop(core);
            host.volumes.prepare();
            just_prepared_disks = true;
        } else {
            drop(ignore_poison(host.spare_wanted.wait_timeout(core, CHECK_PAUSE)));
        }
    }
}
