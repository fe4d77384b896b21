//! The thread that prepares spare disks and VMMs while processors are free, and ends unneeded VMMs.

use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;

use crate::host::Host;
use crate::host_memory::HostMemory;
use crate::spare_vmms;

/// Time between two checks for free processors, and for spares that are no longer needed.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// A start that takes longer is a boot or waits for something, so it uses one processor at most.
const TIGHT_MAX: Duration = Duration::from_secs(3);

/// Keeps the preparation of spares from competing with starts for processors.
#[derive(Default)]
struct Load {
    /// After starts have filled all processors, their workloads get time to begin.
    busy_until: Option<Instant>,
    /// Since when at least one VM per two processors has been starting.
    tight_since: Option<Instant>,
}

impl Load {
    /// Whether a processor is left. A warm start uses two: one for its guest, and one for VMM and services.
    fn leaves_room(&mut self, starting: usize, cpus: usize, now: Instant) -> bool {
        if starting >= cpus {
            self.busy_until = Some(now + CHECK_PAUSE);
        }
        self.tight_since = (starting.saturating_mul(2) >= cpus).then(|| self.tight_since.unwrap_or(now));
        let is_tight = self.tight_since.is_some_and(|since| now < since + TIGHT_MAX);
        !is_tight && self.busy_until.is_none_or(|until| until <= now)
    }
}

/// Runs until the agent ends.
pub fn run(host: &Host) -> ! {
    let mut load = Load::default();
    let mut just_prepared_disks = false;
    let (mut memory, mut read_at) = (None, None::<Instant>);
    loop {
        let cpus = usize::try_from(host.cpus()).unwrap_or(usize::MAX);
        if read_at.is_none_or(|at| at.elapsed() >= CHECK_PAUSE) {
            (memory, read_at) = (HostMemory::read(&host.cgroups).ok(), Some(Instant::now()));
        }
        let mut core = host.core();
        if core.spares.is_idle() && !core.wants_spare_disks {
            drop(ignore_poison(host.spare_wanted.wait(core)));
            continue;
        }
        let unneeded = core.spares.remove_unneeded(memory, Instant::now());
        if !unneeded.is_empty() {
            core.spares.are_ending = true;
            drop(core);
            tracing::debug!(count = unneeded.len(), "ending spare VMMs");
            unneeded.iter().for_each(|spare| spare.vmm.end());
            host.core().spares.are_ending = false;
            continue;
        }
        let may_prepare = load.leaves_room(core.starting(), cpus, Instant::now());
        // Each start asks for disks again. Without turns, steady starts would leave no time for VMMs.
        let prefer_vmm = may_prepare && (std::mem::take(&mut just_prepared_disks) || !core.wants_spare_disks);
        if prefer_vmm && let Some(kind) = core.spares.next_wanted() {
            drop(core);
            spare_vmms::provide(host, &kind);
        } else if may_prepare && std::mem::take(&mut core.wants_spare_disks) {
            drop(core);
            let wants_more = host.disks.prepare();
            host.core().wants_spare_disks |= wants_more;
            just_prepared_disks = true;
        } else {
            drop(ignore_poison(host.spare_wanted.wait_timeout(core, CHECK_PAUSE)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_wait_for_a_start_on_a_small_host_and_a_little_longer_after_a_burst() {
        let (mut load, now) = (Load::default(), Instant::now());
        assert!(load.leaves_room(1, 4, now) && !load.leaves_room(2, 4, now));
        assert!(!load.leaves_room(1, 2, now) && load.leaves_room(0, 2, now));
        assert!(!load.leaves_room(2, 2, now) && !load.leaves_room(0, 2, now + CHECK_PAUSE / 2));
        let later = now + CHECK_PAUSE;
        assert!(load.leaves_room(0, 2, later));
        assert!(!load.leaves_room(1, 2, later) && load.leaves_room(1, 2, later + TIGHT_MAX));
    }
}
