//! What the requests about a move need from the life cycle of its VMs.

use std::os::fd::OwnedFd;

use blixard_agent_api::memory_key::{CURRENT, NAME_BYTES_MAX};
use blixard_agent_api::{Phase, Problem, ProblemKind, Start, VmPlan};
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::migration::Stage;
use blixard_vmm_api::{MoveId, VmId};
use serde::{Deserialize, Serialize};

use crate::error::{refused, sentence};
use crate::guest_text::{last_part, printable, printable_reason};
use crate::host::{Core, Host};
use crate::record::{Arrival, Record, Recorded, SavedMemory, StartOutcome, UNSEEN_PROCESS};
use crate::steps::{Role, steps};
use crate::vm::VmmState;
use crate::{saved, vm_disks};

/// What the ledger of the source says about a VM, for that of the target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// Size of its own disk in bytes, if it has one.
    pub volume_bytes: Option<u64>,
    ran: bool,
    /// See [`Recorded::suspended`].
    has_snapshot: bool,
    begun: Option<(Start, u64)>,
    end: Option<Box<StartOutcome>>,
    saved: Option<Box<SavedMemory>>,
}

impl Facts {
    /// Whether the VM is suspended, so that [`saved::paths`] move with it.
    pub fn has_memory(&self) -> bool {
        self.saved.is_some()
    }

    /// Whether its memory is saved as a stream.
    pub fn has_stream(&self) -> bool {
        self.saved.as_ref().is_some_and(|memory| memory.streamed.is_some())
    }

    /// The processor features of its saved memory, if it has any and they are known.
    pub fn features(&self) -> Option<&Baseline> {
        self.saved.as_ref()?.cpu.as_ref()
    }

    /// Whether the facts can be about a VM with this plan. They come from another host.
    fn fit(&self, plan: &VmPlan, is_live: bool) -> bool {
        let start = self.begun.map_or(Start(0), |(start, _)| start);
        let goes_on = start == plan.start && self.end.is_none() && self.ran;
        let fits = |memory: &SavedMemory| {
            let key = memory.streamed.as_ref().and_then(|streamed| streamed.key.as_ref());
            let is_name =
                |name: &String| name.len() <= NAME_BYTES_MAX && name != CURRENT && *name == printable(name);
            memory.disks == saved::disks_of(plan) && key.is_none_or(is_name)
        };
        start <= plan.start
            && self.features().is_none_or(crate::cpu::is_plausible)
            && self.end.as_ref().is_none_or(|end| end.start == start)
            && self.saved.as_deref().is_none_or(|memory| self.end.is_none() && fits(memory))
            && (!is_live || (goes_on && self.saved.is_none()))
    }

    /// The records for a VM that is admitted as `recorded`.
    fn records(&self, plan: &VmPlan, recorded: &Recorded, arrival: Arrival) -> Vec<Record> {
        let (vm, mut facts) = (plan.vm, self.clone());
        let mut records = Vec::new();
        records.extend(facts.volume_bytes.map(|size_bytes| Record::Volume { vm, size_bytes, spare: None }));
        records.extend(facts.has_snapshot.then_some(Record::Suspended { vm }));
        records.extend(facts.begun.map(|(start, at_ms)| Record::Begin { vm, start, at_ms, plan: None }));
        if let (Some(memory), Some((start, _))) = (&mut facts.saved, facts.begun) {
            if let Some(health) = &mut memory.health {
                health.output = last_part(&health.output);
            }
            // With these, the start ends instead of booting if its memory is lost.
            records.push(Record::Launching {
                vm,
                start,
                boot: String::new(),
                writes: vm_disks::to_record(plan),
            });
            records.push(Record::Launched { vm, start, process: UNSEEN_PROCESS });
        }
        if let Some(mut end) = facts.end {
            end.fault = end.fault.as_deref().map(printable);
            end.exit = end.exit.map(printable_reason);
            records.push(Record::Ended { vm, end });
        }
        let (ran, arrival) = (facts.ran, Some(Arrival { prepared: true, ..arrival }));
        records.push(Recorded { ran, arrival, saved: facts.saved, ..recorded.clone() }.admission(vm));
        records
    }
}

/// The facts of a VM of this host.
pub fn facts(core: &Core, vm: VmId) -> Facts {
    let Some(entry) = core.vms.get(&vm) else { return Facts::default() };
    let Recorded { ran, suspended, begun, end, saved, .. } = entry.recorded.clone().unwrap_or_default();
    Facts { volume_bytes: entry.observed.volume_bytes, ran, has_snapshot: suspended, begun, end, saved }
}

fn has_work(host: &Host, core: &mut Core, vm: VmId) -> bool {
    let (desired, observed) = core.view(vm, host);
    core.vms.get(&vm).is_none_or(|it| it.busy || !steps(desired, it.recorded.as_ref(), &observed).is_empty())
}

/// Whether the disks, files and facts of a VM stay as they are until its plan changes.
pub fn is_at_rest(host: &Host, core: &mut Core, vm: VmId) -> bool {
    let has_no_vmm = core.vms.get(&vm).is_some_and(|entry| matches!(entry.vmm, VmmState::Absent));
    has_no_vmm && !has_work(host, core, vm)
}

/// Checks that the VMM of a live VM can begin or continue to send it for a move.
///
/// # Errors
/// [`ProblemKind::NotNow`] if it may be possible soon.
pub fn check_sendable(host: &Host, core: &mut Core, vm: VmId, id: MoveId) -> Result<(), Problem> {
    let not_now = |text: &str| Err(refused(ProblemKind::NotNow, text));
    if core.role(vm) != (Role::Outgoing { id, live: true }) {
        return not_now("the plan has no such move");
    }
    if core.closes_at.is_some() {
        return Err(refused(ProblemKind::Host, "its host shuts down"));
    }
    let entry = core.vms.get(&vm);
    if entry
        .and_then(|entry| entry.reported_phase())
        .is_some_and(|it| matches!(it, Phase::Stopped | Phase::Failed))
    {
        return Err(refused(ProblemKind::Host, "the VM has ended"));
    }
    let vmm = entry.and_then(|entry| entry.vmm.running()).filter(|vmm| vmm.stop.is_none());
    let Some(status) = vmm.and_then(|vmm| vmm.status.as_ref()).filter(|status| status.guest_ready) else {
        return not_now("its guest is not ready");
    };
    if status.migration.is_some_and(|it| it.id == id.untyped() && it.stage != Stage::Received) {
        return Ok(());
    }
    if !status.can_migrate {
        let text = "its VMM cannot migrate it; move it with a restart";
        return Err(refused(ProblemKind::Invalid, text));
    }
    if core.saved(vm).is_some() || core.snapshots.busy.contains(&vm) || has_work(host, core, vm) {
        return not_now("the VM is being copied or changed");
    }
    Ok(())
}

fn mark(core: &Core, vm: VmId, id: MoveId) -> Option<(&Recorded, Arrival)> {
    let recorded = core.recorded(vm)?;
    let is_planned = matches!(core.role(vm), Role::Incoming { id: planned, .. } if planned == id)
        && core.planned.get(&vm).is_some_and(|plan| plan.epoch == recorded.epoch);
    Some((recorded, recorded.arrival.filter(|arrival| arrival.id == id && is_planned)?))
}

/// Whether a VM is marked as incoming with this move, and has its folder of files.
pub fn is_admitted(core: &Core, vm: VmId, id: MoveId) -> bool {
    mark(core, vm, id).is_some() && core.vms.get(&vm).is_some_and(|entry| entry.observed.files)
}

/// Records the facts of an incoming VM whose blank disks exist. If it is live, its receiver is launched next.
///
/// # Errors
/// The VM is not admitted, the facts do not fit its plan, or the ledger cannot be written.
pub fn prepare(host: &Host, vm: VmId, id: MoveId, facts: &Facts) -> Result<(), Problem> {
    let not_recorded = |error| refused(ProblemKind::Host, sentence(&error));
    let mut core = host.core();
    let (Some((recorded, arrival)), Some(plan)) = (mark(&core, vm, id), core.planned.get(&vm)) else {
        return Err(refused(ProblemKind::NotNow, "the plan has no such move"));
    };
    if !facts.fit(plan, arrival.live) {
        let text = format!("what the source knows of the VM {} does not fit its plan", plan.name);
        return Err(refused(ProblemKind::Invalid, text));
    }
    let mut facts = facts.clone();
    if let Some(memory) = &mut facts.saved {
        // The handover changes the claims, and no other host writes in between.
        memory.claims = core.claims(&memory.disks);
    }
    let records =
        if arrival.prepared { vec![recorded.admission(vm)] } else { facts.records(plan, recorded, arrival) };
    if let Some(entry) = core.vms.get_mut(&vm) {
        facts.volume_bytes.into_iter().for_each(|size_bytes| entry.got_volume(size_bytes));
        entry.observed.memory = facts.has_memory();
    }
    // Under one lock, so that no worker removes the VM in between.
    let appended = records.into_iter().try_fold(None, |_, it| host.record_with(&mut core, it).map(Some));
    drop(core);
    appended
        .map_err(not_recorded)?
        .map_or(Ok(()), |position| host.ledger.sync_to(position))
        .map_err(not_recorded)
}

/// Takes the socket on which the VMM of an incoming VM receives it.
///
/// # Errors
/// [`ProblemKind::NotNow`] until the VMM is launched.
pub fn take_stream(host: &Host, vm: VmId, id: MoveId) -> Result<OwnedFd, Problem> {
    let mut core = host.core();
    let is_launched = mark(&core, vm, id).map(|(recorded, _)| recorded.launch.is_some());
    let (Some(is_launched), Some(entry)) = (is_launched, core.vms.get_mut(&vm)) else {
        return Err(refused(ProblemKind::NotNow, "the plan has no such move"));
    };
    if let Some(stream) = entry.receiving.stream.take() {
        return Ok(stream);
    }
    if let Some(failure) = &entry.receiving.failure {
        return Err(refused(ProblemKind::Host, failure.clone()));
    }
    if is_launched && !entry.busy {
        return Err(refused(ProblemKind::Host, "the stream to its VMM is in use or lost"));
    }
    let why = entry.failing.as_ref().map(|failing| &failing.reason).or(entry
        .start
        .volume_wait
        .as_ref()
        .map(|wait| &wait.text));
    Err(refused(ProblemKind::NotNow, why.map_or("its VMM is being launched", String::as_str)))
}
