//! Spare VMMs: a thread prepares them in their jails, and starts take them over. No start waits for a spare.
//! Whatever goes wrong with one, the VM gets a new VMM instead.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;

use crate::cgroup::{CgroupError, CgroupTree};
use crate::error::sentence;
use crate::host::Host;
use crate::host::spares::{Kind, Spare};
use crate::launch::spare::SpareVmm;
use crate::launch::{Invocation, Jail, LaunchError};
use crate::record::{Recorded, Slot};
use crate::shape::Shape;
use crate::template_files::Template;

/// How long a kind gets no spares after one has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);
/// A blank spare saves about this time, so its move into the cgroup of a VM must take less.
const MOVE_TIME_MAX: Duration = Duration::from_millis(2);

#[derive(Debug, thiserror::Error)]
enum SpareError {
    #[error("this host cannot start VMMs")]
    NoVmm,
    #[error("this host takes longer to move a process to another cgroup than to start a VMM")]
    SlowMoves,
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Launch(#[from] LaunchError),
}

/// Prepares one spare, if the host can afford it.
pub(crate) fn provide(host: &Host, kind: &Kind) {
    let begin = Instant::now();
    let (size, shape) = match kind {
        Kind::Blank { vcpus, memory_mib } => ((*vcpus, *memory_mib), None),
        Kind::Warm(shape) => ((shape.vcpus, shape.memory_mib), Some(&**shape)),
    };
    let template = shape.and_then(|shape| host.templates.get(shape));
    if shape.is_some() != template.is_some() || !host.core().spares.allows(template.as_ref(), begin) {
        return;
    }
    let Some(slot) = take_slot(host) else { return };
    match prepare(host, size, template.as_deref(), slot) {
        Ok(vmm) => {
            let (pid, template) = (vmm.process.pid, template.as_ref().map(Arc::downgrade));
            host.core().spares.add(Spare { vmm, slot, template, since: Instant::now() });
            let name = if shape.is_some() { "spare" } else { "blank" };
            tracing::info!(pid, ms = begin.elapsed().as_millis(), "{name} VMM ready");
        }
        Err(SpareError::Launch(LaunchError::Open { source, .. })) if source.kind() == ErrorKind::TimedOut => {
            tracing::info!("the host is too busy to prepare a spare VMM");
        }
        Err(error @ SpareError::SlowMoves) => {
            tracing::info!("VMs that boot get no spare VMMs: {error}");
            host.core().spares.no_blanks_until = Some(Instant::now() + FAILURE_PAUSE);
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

fn prepare(
    host: &Host,
    size: (u8, u32),
    template: Option<&Template>,
    slot: Slot,
) -> Result<SpareVmm, SpareError> {
    let (Ok(program), Ok(tree)) = (&host.program, &host.cgroups) else { return Err(SpareError::NoVmm) };
    let jail = Jail {
        program,
        root: &host.config.run.join("jail"),
        identity: host.config.uid_base.saturating_add(slot),
        cgroup: tree.as_ref().map(CgroupTree::open_for_spares).transpose()?,
    };
    let spare = SpareVmm::start(size, template, &jail)?;
    if let (Some(tree), None) = (tree, template) {
        check_moves(tree, spare.process.pid).inspect_err(|_| spare.end())?;
    }
    Ok(spare)
}

/// Many kernels wait for an RCU grace period before they move a process. No file says whether this one does.
fn check_moves(tree: &CgroupTree, spare: i32) -> Result<(), SpareError> {
    static ARE_QUICK: AtomicBool = AtomicBool::new(false);
    if ARE_QUICK.load(Ordering::Relaxed) {
        return Ok(());
    }
    let mut times = [Duration::ZERO; 3];
    for time in &mut times {
        // A move that closely follows another one never waits.
        std::thread::sleep(Duration::from_millis(100));
        let begin = Instant::now();
        tree.move_to_spares(spare)?;
        *time = begin.elapsed();
    }
    times.sort();
    let [_, median, _] = times;
    ARE_QUICK.store(median < MOVE_TIME_MAX, Ordering::Relaxed);
    if median < MOVE_TIME_MAX { Ok(()) } else { Err(SpareError::SlowMoves) }
}

/// Stops using the spares of a shape's template for a while, or the blank ones.
pub(crate) fn give_up(host: &Host, shape: Option<&Shape>, reason: &str) {
    let until = Instant::now() + FAILURE_PAUSE;
    match shape {
        Some(shape) => host.templates.get(shape).into_iter().for_each(|it| it.pause_spares(until)),
        None => host.core().spares.no_blanks_until = Some(until),
    }
    tracing::warn!(reason, "a spare VMM has failed: VMs of its kind get no spares for ten minutes");
}

/// A spare whose slot a VM has taken. If it is dropped before its release, the spare ends.
pub(crate) struct Claimed {
    vmm: Option<SpareVmm>,
    kind: Kind,
}

/// Takes a spare for a VM that has no VMM. A jailed process cannot change its user id, so the VM gets the
/// slot of the spare.
pub(crate) fn claim(host: &Host, vm: VmId, kind: Kind, template: Option<&Arc<Template>>) -> Option<Claimed> {
    let mut guard = host.core();
    let core = &mut *guard;
    let recorded = core.vms.get_mut(&vm)?.recorded.as_mut()?;
    let spare = core.spares.take(&kind, template, Instant::now())?;
    let moved = Recorded { slot: spare.slot, ..recorded.clone() };
    // The launch writes to the ledger next, and reports the error.
    if host.ledger.append(&moved.admission(vm)).is_err() {
        core.spares.add(spare);
        return None;
    }
    *recorded = moved;
    Some(Claimed { vmm: Some(spare.vmm), kind })
}

impl Claimed {
    /// Lets the spare build the VM. Returns `None` if it has failed and has received nothing.
    pub fn hand_over(self, host: &Host, vm: VmId, invocation: &Invocation) -> Option<Self> {
        let hand_over = |spare: &SpareVmm| -> Result<(), SpareError> {
            // Move it first: the guard freezes a VM by its cgroup, and the next agent finds its VMM there.
            if let Ok(Some(tree)) = &host.cgroups {
                tree.move_into(vm, spare.process.pid)?;
            }
            Ok(spare.hand_over(invocation)?)
        };
        let shape = if let Kind::Warm(shape) = &self.kind { Some(&**shape) } else { None };
        hand_over(self.vmm.as_ref()?).inspect_err(|error| give_up(host, shape, &sentence(error))).ok()?;
        Some(self)
    }

    /// Lets the guest run.
    pub fn release(mut self) -> Option<SpareVmm> {
        self.vmm.take().map(SpareVmm::release)
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        self.vmm.iter().for_each(SpareVmm::end);
    }
}
