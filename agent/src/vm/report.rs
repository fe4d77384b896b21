//! The part of the host's report that is about one VM. Does no I/O.

use blixard_agent_api::report::ReasonKind;
use blixard_agent_api::{Inactive, Phase, Run, Start, VmPlan, VmReport};
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::WAY_OUT;
use blixard_vmm_api::shortage::Killed;

use super::Vm;
use crate::reason::Reason;
use crate::record::{Launch, Recorded, SavedMemory};
use crate::steps::SnapshotState;
use crate::store::Store;
use crate::vm_disks;

/// How the report about a VM has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// It is the same.
    None,
    /// A start has advanced within its phase. No client waits for that.
    Progress,
    /// Anything else.
    Urgent,
}

impl Change {
    fn between(before: &VmReport, now: &VmReport) -> Self {
        if before == now {
            return Self::None;
        }
        let mut advanced = VmReport { steps: now.steps.clone(), boot: now.boot, ..before.clone() };
        if now.phase == Phase::Preparing {
            (advanced.start, advanced.started_at_ms) = (now.start, now.started_at_ms);
        }
        let is_starting = matches!(now.phase, Phase::Preparing | Phase::Starting);
        if is_starting && advanced == *now { Self::Progress } else { Self::Urgent }
    }
}

impl Vm {
    /// Its part of the newest report.
    pub fn report(&self) -> Option<&VmReport> {
        self.report.as_ref()
    }

    /// Its phase in the newest report.
    pub fn reported_phase(&self) -> Option<Phase> {
        self.report.as_ref().map(|report| report.phase)
    }

    /// Rebuilds its part of the report. `snapshot` is the state of the snapshot from which it continues, if
    /// it is a fork.
    pub fn update_report(
        &mut self,
        vm: VmId,
        plan: Option<&VmPlan>,
        snapshot: Option<SnapshotState>,
        store: &Store,
    ) -> Change {
        // It counts as suspended only once that is recorded: from then on a missing snapshot is noticed.
        let is_recorded = self.recorded.as_ref().is_some_and(|recorded| recorded.suspended);
        self.suspended = is_recorded && snapshot == Some(SnapshotState::Flushed);
        let report = self.make_report(vm, plan, store);
        let change = self.report.as_ref().map_or(Change::Urgent, |before| Change::between(before, &report));
        self.report = Some(report);
        change
    }

    fn make_report(&self, vm: VmId, plan: Option<&VmPlan>, store: &Store) -> VmReport {
        let recorded = self.recorded.as_ref();
        let start = recorded.map_or(Start(0), Recorded::begun_start);
        let end = recorded.and_then(|k| k.end.as_ref());
        let status = self.vmm.status();
        let (phase, reason) = self.phase(plan, store);
        let unfit = self.unfit.as_ref().filter(|_| phase == Phase::Suspended);
        let reason =
            unfit.map(|why| Reason::new(ReasonKind::UnfitProcessor, format!("{why}; {WAY_OUT}"))).or(reason);
        let cause = reason.as_ref().and_then(|reason| reason.cause);
        let saved = recorded.and_then(|k| k.saved.as_deref());
        let asleep = saved.filter(|memory| memory.asleep && phase == Phase::Running);
        let filling =
            |(volume, name): (VmId, String)| Some((volume, *self.volatile.shortage.disks.get(&name)?));
        VmReport {
            vm,
            epoch: recorded.map(|k| k.epoch).or(plan.map(|p| p.epoch)).unwrap_or_default(),
            start,
            phase,
            reason: reason.map(|reason| reason.text),
            cause,
            guest_ready: end
                .map_or(saved.is_some() || status.is_some_and(|s| s.guest_ready), |end| end.guest_ready),
            vmm_pid: self.vmm.running().map(|vmm| vmm.process.pid),
            started_at_ms: recorded.and_then(|k| k.begun).map(|(_, at)| at),
            ended_at_ms: end.map(|end| end.at_ms),
            exit: end.and_then(|end| end.exit.clone()),
            workload: end.map_or(status.and_then(|s| s.workload), |end| end.workload),
            health: asleep.map_or(&self.volatile.health, |memory| &memory.health).clone(),
            boot: end.map(|end| end.boot).or(status.map(|s| s.times)).unwrap_or_default(),
            steps: self.start.times.clone(),
            memory_bytes: None,
            refused: end.is_some_and(|end| end.refused),
            interrupted: end.is_some_and(|end| end.interrupted),
            filling: plan.into_iter().flat_map(vm_disks::growing).filter_map(filling).collect(),
            stored_mib: Vec::new(),
            memory_permille: self.volatile.shortage.memory_permille,
            asleep: asleep.is_some(),
            can_migrate: saved.is_some() || status.is_some_and(|s| s.can_migrate),
        }
    }

    fn phase_if_saved(&self, plan: &VmPlan, start: Start, memory: &SavedMemory) -> (Phase, Option<Reason>) {
        let why = self.failing.as_ref().map(|failing| Reason::from(failing.reason.clone()));
        let why = why.or_else(|| self.start.volume_wait.clone());
        if plan.run != Run::Running || plan.start > start {
            return (Phase::Stopping, why);
        }
        match plan.inactive {
            // The cluster gives the memory of a suspended VM to others.
            Some(Inactive::Suspended) if self.vmm.is_running() => {
                (self.reported_phase().unwrap_or(Phase::Running), why)
            }
            Some(Inactive::Suspended) => (Phase::Suspended, why),
            _ if memory.asleep => (Phase::Running, why),
            _ => (Phase::Suspended, why.map(|why| format!("it cannot continue yet: {}", why.text).into())),
        }
    }

    fn phase(&self, plan: Option<&VmPlan>, store: &Store) -> (Phase, Option<Reason>) {
        let why = self.failing.as_ref().map(|f| Reason::from(f.reason.clone()));
        let Some(plan) = plan else {
            return (Phase::Stopping, Some(why.unwrap_or_else(|| "it is being removed".into())));
        };
        let Some(recorded) = &self.recorded else {
            // Clients give up soon on a VM that is pending. One that waits behind other starts is not stuck.
            let is_queued = self.busy && why.is_none() && plan.run == Run::Running;
            return (if is_queued { Phase::Preparing } else { Phase::Pending }, why);
        };
        if plan.epoch < recorded.epoch {
            return (
                Phase::Pending,
                Some(format!("placement {} is older than {}", plan.epoch.0, recorded.epoch.0).into()),
            );
        }
        if plan.epoch > recorded.epoch {
            return (
                Phase::Stopping,
                Some(why.unwrap_or_else(|| "its older placement is being removed".into())),
            );
        }
        if recorded.arrival.is_some() {
            let is_lost = recorded.lacks_data(self.observed.volume_bytes, self.observed.memory);
            let lost = "what it has received is missing (is the agent's state folder mounted?)";
            let why = why
                .or_else(|| is_lost.then(|| lost.into()))
                .or_else(|| self.receiving.failure.clone().map(Reason::from));
            return (Phase::Preparing, Some(why.unwrap_or_else(|| "it is moving to this host".into())));
        }
        if let Some(memory) = &recorded.saved {
            return self.phase_if_saved(plan, recorded.begun_start(), memory);
        }
        if let Some(vmm) = self.vmm.running() {
            let of = recorded.launch.as_ref().map(|l| l.start);
            if vmm.stop.is_some() || plan.run != Run::Running || of < Some(plan.start) {
                return (Phase::Stopping, why);
            }
            let problem = self.volatile.problem.clone().map(Reason::from);
            if vmm.frozen == Some(true) {
                return (Phase::Paused, Some("it is frozen: the lease of its host has ended".into()));
            }
            let killed = (self.volatile.shortage.killed == Killed::Process).then(|| {
                Reason::new(
                    ReasonKind::ProcessKilled,
                    "one of its processes ran out of memory and was killed",
                )
            });
            let not_suspended = self.start.not_suspended.as_ref().map(|(why, _)| match plan.inactive {
                Some(_) => {
                    Reason::new(ReasonKind::SuspensionFailed, format!("it cannot be suspended: {why}"))
                }
                None => format!("it cannot sleep: {why}").into(),
            });
            let problem = not_suspended.or(problem);
            return match &vmm.status {
                Some(_) if self.volatile.paused => (Phase::Paused, problem.or(why)),
                Some(status) if status.guest_ready => (Phase::Running, problem.or(why).or(killed)),
                _ => (Phase::Starting, problem.or(why)),
            };
        }
        let unrecorded = |l: &Launch| l.process.is_some() && recorded.ended_start() < Some(l.start);
        if let Some(launch) = recorded.launch.as_ref().filter(|launch| unrecorded(launch)) {
            // Clients assume that a stopping VM was ready. If this one was not, its start will fail, or it
            // will boot because its template is damaged.
            let is_starting = matches!(self.reported_phase(), Some(Phase::Preparing | Phase::Starting))
                && !self.vmm.status().is_some_and(|status| status.guest_ready)
                && (plan.run, plan.start) == (Run::Running, launch.start);
            if is_starting {
                return (Phase::Starting, why);
            }
            return (Phase::Stopping, Some("its VMM has ended".into()));
        }
        let over = recorded.ended_start() == Some(recorded.begun_start());
        let new = plan.run == Run::Running && plan.start > recorded.begun_start();
        if let Some(end) = recorded.end.as_ref().filter(|_| over && !new) {
            if end.interrupted && self.ends_by.is_some() {
                return (Phase::Stopping, Some("its host shuts down".into()));
            }
            let phase = if end.fault.is_some() { Phase::Failed } else { Phase::Stopped };
            let killed =
                end.out_of_memory.then(|| Reason::new(ReasonKind::WorkloadKilled, "it ran out of memory"));
            let exit = end.exit.as_ref().map(|exit| exit.to_string().into());
            let cause = end.not_woken.then_some(ReasonKind::NotWoken);
            return (phase, end.fault.clone().map(|text| Reason { text, cause }).or(killed).or(exit));
        }
        if plan.fork.is_some() && plan.start == Start(0) {
            return (if self.suspended { Phase::Suspended } else { Phase::Preparing }, why);
        }
        if plan.run != Run::Running || plan.start == Start(0) {
            return (Phase::Stopped, why);
        }
        let waits = (!store.has_content_of(plan))
            .then(|| Reason::new(ReasonKind::AwaitsContent, "it waits for its image or kernel"));
        let queued = self
            .start
            .queued_since_us
            .map(|_| Reason::new(ReasonKind::Queued, "it is queued behind other VMs that are starting"));
        (Phase::Preparing, queued.or(why).or(waits).or_else(|| self.start.volume_wait.clone()))
    }
}
