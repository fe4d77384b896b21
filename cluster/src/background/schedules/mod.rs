//! The leader's work for schedules of backups and snapshots: it begins the runs that are due, records their
//! ends, and applies retention. The state decides whether each command still applies.

mod retention;

use std::collections::BTreeMap;

use blixard_api::VmId;
use tokio_util::sync::CancellationToken;

use super::jobs::Now;
use super::lead;
use crate::operations::Shared;
use crate::schedule::Schedule;
use crate::state::schedule::{ScheduleChange, ScheduleRecord};
use crate::state::{Command, State};

/// Most commands of one round.
const COMMANDS_MAX: usize = 256;
/// Most runs that one command removes.
const EXPIRED_MAX: usize = 500;
/// How many planned times are checked at once. Each check may read the file of a time zone.
const CHECKS_MAX: usize = 32;
/// Time between two such checks, and between two looks at expired runs that are in use, in milliseconds.
const PAUSE_MS: u64 = 2_000;
/// A run that is planned this much too late was planned by a wrong clock, in milliseconds. Smaller
/// differences stay, because a leader whose clock is behind would otherwise repeat a run.
const AHEAD_MS_MAX: u64 = 3 * 3_600_000;

/// What is remembered between two rounds. Times are in milliseconds of CLOCK_MONOTONIC.
#[derive(Debug, Default)]
struct Memory {
    /// When the planned times are checked next.
    checks_due_ms: u64,
    /// How many schedules the current pass has checked.
    checked: usize,
    /// Until when the retention of a schedule waits.
    waits: BTreeMap<VmId, u64>,
}

fn times(schedule: &ScheduleRecord) -> Option<Schedule> {
    Schedule::new(&schedule.spec.cron, schedule.spec.timezone.as_deref()).ok()
}

/// Returns the commands that are due now. Pure, except that it changes `memory` and reads time zones.
fn due(state: &State, memory: &mut Memory, now: Now) -> Vec<Command> {
    if state.awaits_operator() {
        return Vec::new();
    }
    memory.waits.retain(|_, until_ms| *until_ms > now.monotonic_ms);
    let mut commands = moves(state, memory, now);
    for schedule in state.schedules() {
        if commands.len() >= COMMANDS_MAX {
            break;
        }
        let end = state.can_end_run(schedule).then_some(ScheduleChange::End);
        let changes = [expiry(state, schedule, memory, now), due_run(schedule, now.unix_ms)];
        let changes = changes.into_iter().flatten().filter(|_| !state.waits_for_move(schedule));
        commands.extend(end.into_iter().chain(changes).map(|change| change.of(schedule)));
    }
    // These come last, because they are refused during an upgrade and must not crowd out the others.
    let unfollowed = state.schedules().filter(|schedule| schedule.disk_history.is_none());
    let room = COMMANDS_MAX.saturating_sub(commands.len());
    commands.extend(unfollowed.take(room).map(|schedule| ScheduleChange::FollowDisks.of(schedule)));
    commands
}

/// The next time follows from the present one, so all times that an outage has missed become one run.
fn due_run(schedule: &ScheduleRecord, now_ms: u64) -> Option<ScheduleChange> {
    let planned_ms = schedule.next_ms.filter(|planned_ms| *planned_ms <= now_ms)?;
    let times = times(schedule)?;
    // A run that older rules of the time zone have planned too early must not come again.
    let next_ms = times.next(now_ms.max(times.corrected(planned_ms).unwrap_or(0)));
    Some(ScheduleChange::Due { planned_ms, next_ms, times: schedule.times() })
}

/// Checks the next few schedules, and moves the runs that were planned with a wrong clock or with other rules
/// of their time zone.
fn moves(state: &State, memory: &mut Memory, now: Now) -> Vec<Command> {
    if now.monotonic_ms < memory.checks_due_ms {
        return Vec::new();
    }
    let some: Vec<_> = state.schedules().skip(memory.checked).take(CHECKS_MAX).collect();
    memory.checked = if some.len() < CHECKS_MAX { 0 } else { memory.checked + some.len() };
    memory.checks_due_ms = now.monotonic_ms.saturating_add(PAUSE_MS);
    let moves = some.into_iter().filter_map(|schedule| {
        let (planned_ms, times) = (schedule.next_ms?, times(schedule)?);
        let is_missed = |_: &u64| {
            times.next(now.unix_ms.saturating_add(AHEAD_MS_MAX)).is_some_and(|later| later < planned_ms)
        };
        let next_ms = times.corrected(planned_ms).or_else(|| times.next(now.unix_ms).filter(is_missed))?;
        Some(ScheduleChange::Move { planned_ms, next_ms, times: schedule.times() }.of(schedule))
    });
    moves.collect()
}

fn expiry(state: &State, schedule: &ScheduleRecord, memory: &mut Memory, now: Now) -> Option<ScheduleChange> {
    let applies = !schedule.paused && !schedule.spec.keep.keeps_all();
    let expiry = schedule.history.expiry.filter(|_| applies && !memory.waits.contains_key(&schedule.id))?;
    let all = state.run_data(schedule, now.unix_ms);
    let mut expired = retention::expired(&all, &schedule.spec.keep, times(schedule)?.zone(), now.unix_ms);
    let last_copies = state.last_copies(schedule, &all);
    expired.retain(|run| !last_copies.contains(&run.id));
    let unused = expired.iter().filter(|run| !run.is_in_use);
    let runs: Vec<VmId> = unused.map(|run| run.id).take(EXPIRED_MAX).collect();
    let more = runs.len() < expired.len();
    if more && runs.is_empty() {
        memory.waits.insert(schedule.id, now.monotonic_ms.saturating_add(PAUSE_MS));
        return None;
    }
    Some(ScheduleChange::Expire { expiry, runs, more })
}

/// Does this work while this node leads, until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let (consensus, mut memory) = (&api.consensus, Memory::default());
    let work = || {
        let clock = consensus.clock();
        let now = Now { unix_ms: clock.now_ms(), monotonic_ms: clock.monotonic_us() / 1000 };
        due(&consensus.replica().state(), &mut memory, now)
    };
    lead(consensus, work, &stop).await;
}

#[cfg(test)]
mod tests;
