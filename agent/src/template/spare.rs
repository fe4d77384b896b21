//! Spare VMMs: a thread prepares them in their jails, and warm starts take them over. No start waits for a
//! spare. Whatever goes wrong with one, the VM gets a new VMM instead.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;

use super::guest::MakeError;
use crate::cgroup::CgroupTree;
use crate::error::sentence;
use crate::host::Host;
use crate::host::spares::Spare;
use crate::host_memory::HostMemory;
use crate::launch::spare::SpareVmm;
use crate::launch::{Invocation, Jail, LaunchError};
use crate::record::{Recorded, Slot};
use crate::shape::Shape;
use crate::template_files::Template;

/// How long a template gets no spares after one has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);

/// Prepares one spare, if the host can afford it.
pub(crate) fn provide(host: &Host, shape: &Shape) {
    let begin = Instant::now();
    // The scheduler does not count the memory of spares.
    let has_memory =
        HostMemory::read(&host.cgroups).is_ok_and(|it| it.available_mib >= 2 * u64::from(shape.boot_mib()));
    let Some(template) = host.templates.get(shape).filter(|it| has_memory && it.allows_spares(begin)) else {
        return;
    };
    let Some(slot) = take_slot(host) else { return };
    match prepare(host, shape, &template, slot) {
        Ok(vmm) => {
            let pid = vmm.process.pid;
            let spare = Spare { vmm, slot, template: Arc::downgrade(&template), since: Instant::now() };
            host.core().spares.add(spare);
            tracing::info!(pid, ms = begin.elapsed().as_millis(), "spare VMM ready");
        }
        Err(MakeError::Launch(LaunchError::Open { source, .. })) if source.kind() == ErrorKind::TimedOut => {
            tracing::info!("the host is too busy to prepare a spare VMM");
        }
        Err(error) => give_up(host, shape, &sentence(&error)),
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

/// Stops using spares of a shape's template for a while.
pub(crate) fn give_up(host: &Host, shape: &Shape, reason: &str) {
    if let Some(template) = host.templates.get(shape) {
        template.pause_spares(Instant::now() + FAILURE_PAUSE);
    }
    tracing::warn!(reason, "a spare VMM has failed: its template gets no spares for ten minutes");
}

/// A spare whose slot a VM has taken. If it is dropped before the handover, the spare ends.
pub(crate) struct Claimed {
    vmm: Option<SpareVmm>,
    shape: Shape,
}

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
    Some(Claimed { vmm: Some(spare.vmm), shape: shape.clone() })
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
        hand_over(self.vmm.as_ref()?)
            .inspect_err(|error| give_up(host, &self.shape, &sentence(error)))
            .ok()?;
        self.vmm.take()
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        self.vmm.iter().for_each(SpareVmm::end);
    }
}
