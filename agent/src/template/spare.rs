//! Spare VMMs: a thread prepares them in their jails, and warm starts take them over. No start waits for a
//! spare. Whatever goes wrong with one, the VM gets a new VMM instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use blixard_vmm_api::locks::ignore_poison;

use super::guest::MakeError;
use crate::cgroup::CgroupTree;
use crate::error::sentence;
use crate::host::Host;
use crate::host::spares::Spare;
use crate::launch::spare::SpareVmm;
use crate::launch::{Invocation, Jail};
use crate::record::{Recorded, Slot};
use crate::shape::Shape;
use crate::system;
use crate::template_files::Template;

/// Time between two checks for spares that are no longer needed.
const CHECK_PAUSE: Duration = Duration::from_secs(1);

/// Prepares and ends spares until the agent ends.
pub fn run(host: &Host) -> ! {
    let mut was_busy = false;
    loop {
        let cpus = usize::try_from(host.cpus()).unwrap_or(usize::MAX);
        let mut core = host.core();
        if core.spares.is_idle() {
            was_busy = false;
            drop(ignore_poison(host.spare_wanted.wait(core)));
            continue;
        }
        let unneeded = core.spares.remove_unneeded(Instant::now());
        if !unneeded.is_empty() {
            drop(core);
            unneeded.iter().for_each(|spare| spare.vmm.end());
            continue;
        }
        // Starts come first if they need all processors. One more pause lets their workloads begin.
        let is_busy = core.starting() >= cpus;
        let has_time = !std::mem::replace(&mut was_busy, is_busy) && !is_busy;
        match has_time.then(|| core.spares.next_wanted(Instant::now())).flatten() {
            Some(shape) => {
                drop(core);
                provide(host, &shape);
            }
            None => drop(ignore_poison(host.spare_wanted.wait_timeout(core, CHECK_PAUSE))),
        }
    }
}

fn provide(host: &Host, shape: &Shape) {
    let begin = Instant::now();
    // The scheduler does not count the memory of spares.
    let has_memory = system::available_mib().is_ok_and(|mib| mib >= 2 * u64::from(shape.boot_mib()));
    let Some(template) = host.templates.get(shape).filter(|_| has_memory) else { return };
    let Some(slot) = take_slot(host) else { return };
    match prepare(host, shape, &template, slot) {
        Ok(vmm) => {
            let pid = vmm.process.pid;
            let spare = Spare { vmm, slot, template: Arc::downgrade(&template), since: Instant::now() };
            host.core().spares.add(spare);
            tracing::info!(pid, ms = begin.elapsed().as_millis(), "spare VMM ready");
        }
        Err(error) => give_up(host, &sentence(&error)),
    }
    host.core().spares.preparing = None;
}

fn take_slot(host: &Host) -> Option<Slot> {
    let mut core = host.core();
    core.spares.preparing = core.surplus_slot(host.config.uid_count);
    core.spares.preparing
}

fn prepare(host: &Host, shape: &Shape, template: &Template, slot: Slot) -> Result<SpareVmm, MakeError> {
    let (Ok(program), Ok(tree)) = (&host.program, &host.cgroups) else {
        return Err(MakeError::Lacks("a VMM"));
    };
    let jail = Jail {
        program,
        root: &host.config.run.join("jail"),
        identity: host.config.uid_base.saturating_add(slot),
        cgroup: tree.as_ref().map(CgroupTree::open_for_spares).transpose()?,
    };
    Ok(SpareVmm::start(shape, template, &jail)?)
}

/// Stops using spares for a while.
pub(crate) fn give_up(host: &Host, reason: &str) {
    host.core().spares.pause(Instant::now());
    tracing::warn!(reason, "a spare VMM has failed: warm starts take longer for ten minutes");
}

/// A spare whose slot a VM has taken. If it is dropped before the handover, the spare ends.
pub(crate) struct Claimed(Option<SpareVmm>);

/// Takes a spare for a VM that has no VMM. A jailed process cannot change its user id, so the VM gets the
/// slot of the spare.
pub(crate) fn claim(host: &Host, vm: VmId, shape: &Shape, template: &Arc<Template>) -> Option<Claimed> {
    let mut guard = host.core();
    let core = &mut *guard;
    let recorded = core.vms.get_mut(&vm)?.recorded.as_mut()?;
    host.spare_wanted.notify_one();
    let spare = core.spares.take(shape, template, Instant::now())?;
    let moved = Recorded { slot: spare.slot, ..recorded.clone() };
    // The launch writes to the ledger next, and reports the error.
    if host.ledger.append(&moved.admission(vm)).is_err() {
        core.spares.add(spare);
        return None;
    }
    *recorded = moved;
    Some(Claimed(Some(spare.vmm)))
}

impl Claimed {
    /// Lets the spare run the VM. Returns `None` if it has failed and has received nothing.
    pub fn hand_over(mut self, host: &Host, vm: VmId, invocation: &Invocation) -> Option<SpareVmm> {
        let hand_over = |spare: &SpareVmm| -> Result<(), MakeError> {
            // Move it first: the guard freezes a VM by its cgroup, and the next agent finds its VMM there.
            if let Ok(Some(tree)) = &host.cgroups {
                tree.move_into(vm, spare.process.pid)?;
            }
            Ok(spare.hand_over(invocation)?)
        };
        hand_over(self.0.as_ref()?).inspect_err(|error| give_up(host, &sentence(error))).ok()?;
        self.0.take()
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        self.0.iter().for_each(SpareVmm::end);
    }
}
