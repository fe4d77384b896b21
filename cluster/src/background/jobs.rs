//! The leader's work for jobs: it adds runs that are due, creates their VMs, and ends runs that take too
//! long. The state decides whether each command still applies, so a run is never begun twice.
//!
//! The output of a run is on the host of its VM, and the node of that host records how the VM has ended
//! (`job_results.rs`). The leader does this only if that node does not.

use std::collections::BTreeMap;

use blixard_api::VmId;
use blixard_api::job::{Overlap, RunPhase};
use blixard_api::vm::Desired;
use tokio_util::sync::CancellationToken;

use super::lead;
use crate::raft::Consensus;
use crate::schedule::Schedule;
use crate::scheduler::find;
use crate::state::job::{RunRecord, WAIT_MS_MAX};
use crate::state::{Command, JobCommand, JobRecord, NodeId, State, scheduling};

/// Most commands of one round.
const COMMANDS_MAX: usize = 256;
/// How long the node of a VM that has ended has to record its output, in milliseconds.
const RESULT_MS_MAX: u64 = 30_000;
/// How long a VM may take to stop beyond its `stop_grace_ms`, in milliseconds. After that it is removed.
const STOP_MS_MAX: u64 = 60_000;
/// How many jobs are compared with the rules of their time zones at once. Each takes a read of a small file.
const ZONE_CHECKS_MAX: usize = 32;
/// Time between two such comparisons, in milliseconds.
const ZONE_PAUSE_MS: u64 = 2_000;

/// What is remembered between two rounds. If it is lost, these times begin again.
#[derive(Debug, Default)]
pub struct Memory {
    /// Since when the leader waits for a VM: to stop (`false`) or for its output (`true`). In milliseconds of
    /// CLOCK_MONOTONIC.
    waits: BTreeMap<(VmId, bool), u64>,
    /// When time zones are checked next, in milliseconds of CLOCK_MONOTONIC.
    zones_due_ms: u64,
    /// How many jobs with a time zone the current pass has checked.
    zones_checked: usize,
}

/// The time of a round.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Milliseconds of Unix time.
    pub unix_ms: u64,
    /// Milliseconds of CLOCK_MONOTONIC.
    pub monotonic_ms: u64,
}

/// Returns the commands that are due now. Pure, except that it changes `memory` and reads time zones.
pub fn due(state: &State, memory: &mut Memory, now: Now) -> Vec<Command> {
    let (mut commands, mut waits) = (moves(state, memory, now), BTreeMap::new());
    for job in state.jobs() {
        if commands.len() >= COMMANDS_MAX {
            // The next round checks the other jobs, so keep since when the leader waits for their VMs.
            waits.extend(std::mem::take(&mut memory.waits));
            break;
        }
        if let Some(planned_ms) = job.next_ms.filter(|next| *next <= now.unix_ms && !state.is_recovering()) {
            let (next_ms, schedule) = (next(job, planned_ms, now.unix_ms), job.schedule());
            commands.push(Command::Job(JobCommand::Plan { id: job.id, planned_ms, next_ms, schedule }));
        }
        for run in job.active() {
            let mut since = |vm: VmId, ended: bool| {
                let since = memory.waits.get(&(vm, ended)).copied().unwrap_or(now.monotonic_ms);
                waits.insert((vm, ended), since);
                now.monotonic_ms.saturating_sub(since)
            };
            commands.extend(of_run(state, job, run, now, &mut since));
        }
    }
    memory.waits = waits;
    commands
}

/// Checks the next few jobs, and moves the runs that were planned with other rules of their time zone.
fn moves(state: &State, memory: &mut Memory, now: Now) -> Vec<Command> {
    if now.monotonic_ms < memory.zones_due_ms {
        return Vec::new();
    }
    let with_zone = state.jobs().filter(|job| job.settings.timezone.is_some());
    let jobs: Vec<_> = with_zone.skip(memory.zones_checked).take(ZONE_CHECKS_MAX).collect();
    memory.zones_checked = if jobs.len() < ZONE_CHECKS_MAX { 0 } else { memory.zones_checked + jobs.len() };
    memory.zones_due_ms = now.monotonic_ms.saturating_add(ZONE_PAUSE_MS);
    if !jobs.is_empty() {
        crate::time_zone::refresh();
    }
    let moves = jobs.into_iter().filter_map(|job| {
        let planned_ms = job.next_ms?;
        let next_ms = schedule(job)?.corrected(planned_ms)?;
        Some(Command::Job(JobCommand::Move { id: job.id, planned_ms, next_ms, schedule: job.schedule() }))
    });
    moves.collect()
}

/// The next time of a job's schedule after a run that is due.
fn next(job: &JobRecord, planned_ms: u64, now_ms: u64) -> Option<u64> {
    let schedule = schedule(job)?;
    // A run that older rules of the time zone have planned too early must not come again.
    let right_ms = job.settings.timezone.as_ref().and_then(|_| schedule.corrected(planned_ms));
    schedule.next(now_ms.max(right_ms.unwrap_or(0)))
}

fn schedule(job: &JobRecord) -> Option<Schedule> {
    let settings = &job.settings;
    Schedule::new(settings.schedule.as_deref()?, settings.timezone.as_deref()).ok()
}

/// What is due for a run that has not ended. `since` returns for how long a VM has been waited for.
fn of_run(
    state: &State,
    job: &JobRecord,
    run: &RunRecord,
    now: Now,
    since: &mut impl FnMut(VmId, bool) -> u64,
) -> Option<Command> {
    let (id, number) = (job.id, run.run.number);
    let vm = run.vm.and_then(|vm| state.vm(vm)).filter(|vm| vm.desired != Desired::Gone);
    let age_ms = now.unix_ms.saturating_sub(run.run.added_ms);
    // A run whose VM has ended took no longer. Only its result is not recorded yet.
    let continues = run.run.phase == RunPhase::Waiting || vm.is_some_and(|vm| !state.attempt_has_ended(vm));
    let deadline_ms = job.settings.deadline_ms.filter(|most| continues && age_ms >= *most);
    if let Some(deadline_ms) = deadline_ms.filter(|_| run.stopped.is_none()) {
        let reason = format!("it took longer than its deadline of {} s", deadline_ms.div_ceil(1000));
        return Some(Command::Job(JobCommand::Stop { id, run: number, reason }));
    }
    if run.run.phase == RunPhase::Waiting {
        if run.next_ms > now.unix_ms || is_blocked(job, run) {
            return None;
        }
        if needs_conversion(state, job) {
            let is_late = now.unix_ms.saturating_sub(run.due_ms) >= WAIT_MS_MAX;
            let reason = "its image could not be converted for its kernel within an hour".to_owned();
            return is_late.then_some(Command::Job(JobCommand::Stop { id, run: number, reason }));
        }
        if let Some(forget) = forget_lost_attempt(state, job).filter(|_| run.refusals > 0) {
            return Some(forget);
        }
        let attempt = run.run.attempts.saturating_add(1);
        let (node, waits) = place(state, job)?;
        return Some(Command::Job(JobCommand::Begin { id, run: number, attempt, node, waits }));
    }
    let end = Command::Job(JobCommand::End { id, run: number, attempt: run.run.attempts, output: None });
    let Some(vm) = vm else { return Some(end) };
    if state.attempt_obstacle(vm).is_some() {
        return Some(end);
    }
    if state.attempt_has_ended(vm) {
        return (since(vm.id, true) >= RESULT_MS_MAX).then_some(end);
    }
    let longest_ms = STOP_MS_MAX.saturating_add(vm.spec.stop_grace_ms.unwrap_or(0));
    let hangs = run.stopped.is_some() && since(vm.id, false) >= longest_ms;
    hangs.then_some(Command::DeleteVm { id: vm.id, force: true, if_generation: None })
}

/// Frees the ports, address and quota of an earlier attempt whose node cannot confirm its removal. The node
/// then keeps the disk, so this is done only for a run that is refused.
fn forget_lost_attempt(state: &State, job: &JobRecord) -> Option<Command> {
    let mut vms = job.runs.iter().filter_map(|run| state.vm(run.vm?));
    let lost = vms.find(|vm| vm.desired == Desired::Gone && state.is_lost_with_node(vm))?;
    Some(Command::ForgetVm { id: lost.id, epoch: lost.epoch })
}

/// Whether the image of a job has to be converted first, because the kernel of its VMs has no EROFS
/// (`job_images.rs`).
pub fn needs_conversion(state: &State, job: &JobRecord) -> bool {
    let kernel = state.kernel(state.kernel_for(&job.project, &job.spec.image, job.spec.kernel.as_deref()));
    let image = state
        .image_in(&job.project, &job.spec.image)
        .filter(|_| kernel.is_some_and(|kernel| kernel.lacks_erofs));
    image.is_some_and(|image| image.for_guest(true).1 == "erofs")
}

/// Whether an earlier run has to end first.
fn is_blocked(job: &JobRecord, run: &RunRecord) -> bool {
    let earlier = |other: &RunRecord| other.run.number < run.run.number;
    job.settings.overlap != Overlap::Allow && job.active().any(earlier)
}

/// The node for the next VM of a job, and whether the VM has to wait for room there.
fn place(state: &State, job: &JobRecord) -> Option<(NodeId, bool)> {
    let any = state.nodes().next().map(|node| node.id)?;
    let needs = state.attempt_needs(job);
    // The state refuses the VM for the same reason, and keeps that for users.
    let Ok(mut needs) = needs else { return Some((any, false)) };
    state.follow_ties(&job.project, (&job.spec, &job.attachments), &mut needs);
    let image = state.image_in(&job.project, &job.spec.image).filter(|_| state.all_keep_images());
    let image = image.map(|image| image.blob.digest);
    let request = scheduling::new_request(&job.project, &job.spec, image, &needs);
    match find(state.view(), &request) {
        Some((node, victims)) => Some((node, !victims.is_empty())),
        // It is placed when there is room. New volumes must not be created on a node without room for them.
        None => Some((needs.node.or(needs.serving.first().copied()).unwrap_or(any), needs.disk_mib == 0)),
    }
}

/// Does this work while this node leads, until `stop`.
pub async fn run(consensus: Consensus, stop: CancellationToken) {
    let mut memory = Memory::default();
    let work = || {
        let clock = consensus.clock();
        let now = Now { unix_ms: clock.now_ms(), monotonic_ms: clock.monotonic_us() / 1000 };
        due(&consensus.replica().state(), &mut memory, now)
    };
    lead(&consensus, work, &stop).await;
}

#[cfg(test)]
#[path = "jobs_test.rs"]
mod tests;
