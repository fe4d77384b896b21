//! Checks and stores the plans of the node, and their changes.

use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use blixard_agent_api::{HostPlan, PlanChange, Problem, ProblemKind};
use blixard_ipc::MESSAGE_BYTES_MAX;
use blixard_util::locks::ignore_poison;

use super::Server;
use crate::error::refused;
use crate::freezer::Terms;
use crate::host::Core;
use crate::plan_check::{Objection, check, check_change, objection};
use crate::plan_file::{self, NewerFields};
use crate::plan_journal::{self, Journal};
use crate::system::boottime_ms;
use crate::{kept, lease, moves};

/// How long `plan.json` waits for a guest that has arrived. Its flushes would delay the guest.
const ARRIVAL_TIME_MAX: Duration = Duration::from_millis(250);

/// The state of the plan's files.
#[derive(Debug, Default)]
pub(super) struct PlanFiles {
    /// What was last written to `plan-more.json`, if all of that plan was stored.
    newer: Option<NewerFields>,
    /// `plan.json` lacks a handover that is in effect.
    pub is_behind: bool,
    /// The process of the node whose plan is stored. Only it may send changes.
    sender: Option<i32>,
    journal: Option<Journal>,
    /// The files may have a plan that has not taken effect.
    is_ahead: bool,
    /// The size of the last whole plan and of all changes since. The stored plan is not larger.
    sent_bytes: usize,
}

fn not_published(error: std::io::Error) -> Problem {
    refused(ProblemKind::Host, format!("cannot write the guard's terms: {error}"))
}

fn not_stored(error: std::io::Error) -> Problem {
    refused(ProblemKind::Host, format!("cannot store the plan: {error}"))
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
        if let Some(stored) = stored {
            match objection {
                Some(Objection::Foreign) => {
                    return Err(refused(ProblemKind::NotNow, self.of_another_cluster()));
                }
                Some(Objection::Stale) => {
                    let message = format!("plan {} is older than {}", plan.generation, stored.generation);
                    return Err(refused(ProblemKind::Stale, message));
                }
                None => {}
            }
            if plan.cluster == 0 && has_vms {
                // An older node of the same cluster does not send this number.
                plan.cluster = stored.cluster;
            }
            self.catch_up(&mut files).map_err(not_stored)?;
            self.end_journal(&mut files).map_err(not_stored)?;
            if *stored == plan && !files.is_ahead {
                files.sender = Some(node);
                return Ok(());
            }
        } else if plan_journal::exists(state) {
            plan_journal::remove(state).map_err(not_stored)?;
        }
        self.prepare_for(&plan)?;
        let newer = {
            let core = self.host.core();
            let is_here = |vm| {
                core.named.contains(vm) || core.vms.get(&vm).is_some_and(|entry| entry.recorded.is_some())
            };
            NewerFields::of(&plan, core.leaving(&plan), is_here).replacing(core.plan.as_deref(), &plan)
        };
        // After a failure the file may have either content, so the next plan writes it again.
        let before = files.newer.take();
        files.is_ahead = true;
        let is_early = before.is_some() && newer.is_handover();
        if is_early {
            plan_file::store_newer(state, &newer).map_err(not_stored)?;
        } else {
            plan_file::store(state, &plan, &newer, before.as_ref()).map_err(not_stored)?;
        }
        Terms::of(&plan).publish(&self.host.config.run).map_err(not_published)?;
        (files.newer, files.is_ahead) = (Some(newer), false);
        let (generation, vms) = (plan.generation.0, plan.vms.len());
        let mut core = self.accept_copies(&plan);
        core.set_plan(plan);
        core.moves.plan_times = Some((received_at, Instant::now()));
        drop(core);
        self.host.wake.notify_one();
        if is_early {
            files.is_behind = true;
            self.host.wait_for(Instant::now() + ARRIVAL_TIME_MAX, |core| !core.takes_over());
            self.catch_up(&mut files).map_err(not_stored)?;
        }
        files.sender = Some(node);
        tracing::info!(generation, vms, is_early, "plan stored");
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
            self.end_journal(&mut files).map_err(not_stored)?;
        }
        // The plan is changed in place if nothing else holds it.
        drop(stored);
        self.trim_removals(&mut change.plan);
        self.prepare_for(&change.plan)?;
        let names = self.host.core().leaving_after(&change);
        let begin = || plan_file::mark_for_journal(state).and_then(|()| Journal::create(state));
        let journal = files.journal.take().map_or_else(begin, Ok);
        files.journal = Some(journal.and_then(|it| it.append(state, &change, &names)).map_err(not_stored)?);
        let terms = self.host.freezer.terms().after(&change);
        terms.publish_change(&self.host.config.run, &change).map_err(not_published)?;
        let (generation, changed, dropped) =
            (change.plan.generation.0, change.plan.vms.len(), change.dropped.len());
        self.accept_copies(&change.plan).change_plan(change, terms, names);
        self.host.wake.notify_one();
        files.sender = Some(node);
        tracing::info!(generation, changed, dropped, "plan stored");
        Ok(())
    }

    /// Leaves only the removals that this host may carry out. The plan may lack VMs that have not changed.
    fn trim_removals(&self, plan: &mut HostPlan) {
        plan.removed = self.host.core().removed_by_owners(plan);
        // The stored plan has only the result. The name of an image has its project.
        plan.removed_projects.retain(|id, _| plan.storage.volumes.contains_key(id));
        plan.removed.retain(|id| !plan.storage.volumes.contains_key(id));
    }

    /// Does what must be done before a plan is stored. The plan may lack VMs that have not changed.
    fn prepare_for(&self, plan: &HostPlan) -> Result<(), Problem> {
        // No later agent may find a kept volume under a planned id.
        let ids = plan.vms.iter().map(|vm| vm.vm).chain(plan.volumes.iter().map(|volume| volume.id));
        for id in ids.filter(|id| self.host.kept.contains(*id)) {
            crate::snapshot::take_out(&self.host, id)?;
            kept::free_id(&self.host, id)?;
        }
        self.host.record_projects(plan);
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

    /// Writes the stored plan to its files, if there is a journal, and removes the journal.
    fn end_journal(&self, files: &mut PlanFiles) -> std::io::Result<()> {
        let state = &self.host.config.state;
        if !plan_journal::exists(state) {
            return Ok(());
        }
        let (plan, names) = {
            let core = self.host.core();
            (core.plan.clone().unwrap_or_default(), core.names.clone())
        };
        (files.journal, files.newer) = (None, None);
        plan_file::store_changed(state, &plan, names)?;
        plan_journal::remove(state)
    }

    /// Writes `plan.json` if it lacks a handover. The next `plan-more.json` will not have these VMs either.
    fn catch_up(&self, files: &mut PlanFiles) -> std::io::Result<()> {
        let plan = self.host.core().plan.clone();
        if let Some(plan) = plan.filter(|_| files.is_behind) {
            plan_file::store_older(&self.host.config.state, &plan)?;
            files.is_behind = false;
        }
        Ok(())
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
