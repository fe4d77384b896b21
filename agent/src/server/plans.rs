//! Checks and stores the plans of the node, and their changes.

use std::collections::BTreeMap;
use std::io;
use std::sync::MutexGuard;
use std::time::Instant;

use blixard_agent_api::{HostPlan, PlanChange, Problem, ProblemKind};
use blixard_ipc::MESSAGE_BYTES_MAX;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::{VmId, VolumeId};

use super::Server;
use crate::error::refused;
use crate::host::Core;
use crate::plan_check::{Objection, check, check_change, objection};
use crate::plan_file;
use crate::plan_journal::{self, Journal};
use crate::system::boottime_ms;
use crate::terms::Terms;
use crate::{kept, lease, moves, upgrade};

/// The state of the plan's files.
#[derive(Debug, Default)]
pub(super) struct PlanFiles {
    /// The process of the node whose plan is stored. Only it may send changes.
    sender: Option<i32>,
    journal: Option<Journal>,
    /// The files may have another plan than the one in effect.
    is_ahead: bool,
    /// The size of the last whole plan and of all changes since. The stored plan is not larger.
    sent_bytes: usize,
}

impl PlanFiles {
    fn flush(&mut self) -> io::Result<()> {
        self.journal = self.journal.take().map(Journal::flush).transpose()?;
        Ok(())
    }
}

fn not_published(error: io::Error) -> Problem {
    refused(ProblemKind::Host, format!("cannot write the guard's terms: {error}"))
}

fn not_stored(error: io::Error) -> Problem {
    refused(ProblemKind::Host, format!("cannot store the plan: {error}"))
}

/// A plan that hands over a live VM, as a change of the stored one. The guest is paused until it is on disk,
/// and a change takes less time for that, however many VMs the host has.
fn handover(stored: &HostPlan, plan: &HostPlan) -> Option<PlanChange> {
    let mut live = stored.moves.incoming.iter().filter_map(|moved| moved.live);
    let has_arrived = live.any(|vm| plan.moves.incoming_of(vm).is_none());
    (has_arrived && stored.generation < plan.generation).then(|| PlanChange::between(stored, plan))
}

impl Server {
    /// `bytes` is the size of the request.
    pub(super) fn apply(&self, mut plan: HostPlan, bytes: usize, node: i32) -> Result<(), Problem> {
        let received_at = Instant::now();
        let mut files = ignore_poison(self.storing.lock());
        (files.sender, files.sent_bytes) = (None, bytes);
        let (stored, has_vms) = {
            let core = self.host.core();
            (core.plan.clone(), core.has_vms())
        };
        let objection = stored.as_ref().and_then(|stored| objection(stored, &plan, has_vms));
        self.host.freezer.set_node((objection != Some(Objection::Foreign)).then_some(node));
        // Only now: a plan that cannot be carried out must not keep the node from renewing leases.
        check(&plan).map_err(|message| refused(ProblemKind::Invalid, message))?;
        self.trim_removals(&mut plan);
        let state = &self.host.config.state;
        match objection {
            Some(Objection::Foreign) => return Err(refused(ProblemKind::NotNow, self.of_another_cluster())),
            Some(Objection::Stale) => {
                let newest = stored.map(|stored| stored.generation).unwrap_or_default();
                return Err(refused(
                    ProblemKind::Stale,
                    format!("plan {} is older than {newest}", plan.generation),
                ));
            }
            None => {}
        }
        self.prepare_for(&plan)?;
        // The journal of an earlier process, or one whose last write has failed, may end in half a line.
        let is_settled = !files.is_ahead && (files.journal.is_some() || !plan_journal::exists(state));
        if is_settled && files.journal.is_none() && stored.as_deref() == Some(&plan) {
            self.host.core().confirm_plan();
            self.host.wake.notify_one();
            files.sender = Some(node);
            return Ok(());
        }
        let names = self.host.core().leaving(&plan);
        let handover = stored.as_deref().filter(|_| is_settled).and_then(|stored| handover(stored, &plan));
        files.is_ahead = true;
        match &handover {
            Some(change) => self.append(&mut files, change, &names).and_then(|()| files.flush()),
            None => self.store_whole(&mut files, stored.as_deref(), &plan, &names),
        }
        .map_err(not_stored)?;
        Terms::of(&plan).publish(&self.host.config.run).map_err(not_published)?;
        files.is_ahead = false;
        let (generation, vms) = (plan.generation.0, plan.vms.len());
        let mut core = self.accept_copies(&plan);
        core.set_plan(plan);
        core.confirm_plan();
        core.moves.plan_times = Some((received_at, Instant::now()));
        drop(core);
        self.host.wake.notify_one();
        files.sender = Some(node);
        tracing::info!(generation, vms, is_handover = handover.is_some(), "plan stored");
        Ok(())
    }

    pub(super) fn change(&self, mut change: PlanChange, bytes: usize, node: i32) -> Result<(), Problem> {
        let (mut files, state) = (ignore_poison(self.storing.lock()), &self.host.config.state);
        let is_from_node = files.sender.take() == Some(node);
        // The next agent reads no larger plan.
        files.sent_bytes = files.sent_bytes.saturating_add(bytes);
        let fits = files.sent_bytes <= MESSAGE_BYTES_MAX;
        let stored = self.host.core().plan.clone().filter(|stored| {
            let follows = stored.generation == change.base && change.base < change.plan.generation;
            is_from_node && fits && follows && stored.has_settings_of(&change.plan)
        });
        let stored = stored.ok_or_else(|| refused(ProblemKind::NotNow, "the agent needs the whole plan"))?;
        check_change(&stored, &change).map_err(|message| refused(ProblemKind::Invalid, message))?;
        if files.journal.as_ref().is_some_and(|journal| journal.is_full(stored.vms.len())) {
            let names = self.host.core().names.clone();
            files.journal = None;
            plan_file::end_journal(state, &stored, &names).map_err(not_stored)?;
        }
        // The plan is changed in place if nothing else holds it.
        drop(stored);
        self.trim_removals(&mut change.plan);
        self.prepare_for(&change.plan)?;
        let (names, only_starts) = {
            let core = self.host.core();
            (core.leaving_after(&change), core.only_starts(&change))
        };
        files.is_ahead = true;
        self.append(&mut files, &change, &names).map_err(not_stored)?;
        if !only_starts {
            files.flush().map_err(not_stored)?;
        }
        let terms = self.host.freezer.terms().after(&change);
        terms.publish_change(&self.host.config.run, &change).map_err(not_published)?;
        let (generation, changed, dropped) =
            (change.plan.generation.0, change.plan.vms.len(), change.dropped.len());
        let mut core = self.accept_copies(&change.plan);
        core.change_plan(change, terms, names);
        core.confirm_plan();
        drop(core);
        self.host.wake.notify_one();
        if only_starts {
            files.flush().map_err(not_stored)?;
        }
        files.is_ahead = false;
        files.sender = Some(node);
        tracing::info!(generation, changed, dropped, "plan stored");
        Ok(())
    }

    /// Leaves only the removals that this host may carry out. The plan may lack VMs that have not changed.
    fn trim_removals(&self, plan: &mut HostPlan) {
        plan.removed = self.host.core().removed_by_owners(plan);
        // The stored plan has only the result. The name of an image has its project.
        let is_stored = |id: &VmId| plan.storage.volumes.contains_key(&VolumeId::from_untyped(*id));
        plan.removed_projects.retain(|id, _| is_stored(id));
        plan.removed.retain(|id| !is_stored(id));
    }

    /// Does what must be done before a plan is stored. The plan may lack VMs that have not changed.
    fn prepare_for(&self, plan: &HostPlan) -> Result<(), Problem> {
        // No later agent may find a kept disk under a planned id.
        let ids =
            plan.vms.iter().map(|vm| vm.vm).chain(plan.volumes.iter().map(|volume| volume.id.untyped()));
        for id in ids.filter(|id| self.host.kept.contains(*id)) {
            crate::snapshot::take_out(&self.host, id)?;
            kept::free_id(&self.host, id)?;
        }
        upgrade::ledger::record_projects(&self.host, plan);
        moves::before_plan(&self.host).map_err(not_stored)?;
        if plan.leased {
            lease::begin(&self.host).map_err(not_stored)?;
        }
        Ok(())
    }

    /// Notes which copies of a plan have come in time, and returns the locked state.
    fn accept_copies(&self, plan: &HostPlan) -> MutexGuard<'_, Core> {
        let is_in_time = ignore_poison(self.contact.lock()).is_steady(boottime_ms());
        let mut core = self.host.core();
        if is_in_time {
            core.named.moments.accept(&plan.copy_by);
        }
        core
    }

    fn append(
        &self,
        files: &mut PlanFiles,
        change: &PlanChange,
        names: &BTreeMap<VmId, String>,
    ) -> io::Result<()> {
        let state = &self.host.config.state;
        let journal = files.journal.take().map_or_else(|| Journal::create(state), Ok)?;
        files.journal = Some(journal.append(state, change, names)?);
        Ok(())
    }

    /// Writes the file of the plan, and removes the journal.
    fn store_whole(
        &self,
        files: &mut PlanFiles,
        stored: Option<&HostPlan>,
        plan: &HostPlan,
        names: &BTreeMap<VmId, String>,
    ) -> io::Result<()> {
        let state = &self.host.config.state;
        files.journal = None;
        if !plan_journal::exists(state) {
            return plan_file::store(state, plan, names);
        }
        // After a crash, no line of the journal may follow from the new plan. That of another cluster may
        // have any generation.
        match stored {
            None => plan_journal::remove(state)?,
            Some(stored) if stored.cluster == plan.cluster => {
                return plan_file::end_journal(state, plan, names);
            }
            Some(stored) => {
                let names = self.host.core().names.clone();
                plan_file::end_journal(state, stored, &names)?;
            }
        }
        plan_file::store(state, plan, names)
    }

    /// Why the plan of another cluster is refused, and what to do.
    fn of_another_cluster(&self) -> String {
        let state = self.host.config.state.display();
        let program = std::env::args().next().unwrap_or_else(|| "blixard-agent".into());
        format!(
            "this host has VMs of another cluster, which keep running. If the node has lost its state folder, restore that from a backup (see docs/how-to/back-up.md). If the old \
             cluster no longer exists, stop the agent, run `{program} --state {state} release`, and start it again: these VMs are then ended \
             and their disks kept until you remove them"
        )
    }
}
