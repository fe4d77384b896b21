//! What a node has to do for backups, and what of that it does at once.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::backup::BackupPhase;
use blixard_api::{BackupId, ProjectName};

use crate::state::backup::{BackupRecord, Part, TargetRecord};
use crate::state::{NodeId, NodeStatus, State};

/// Most tasks of one kind at once. Each has a process, and one that saves also has a copy of a disk.
const AT_ONCE: usize = 4;
/// Time between two checks of a target, in milliseconds.
pub(super) const TEND_MS: u64 = 24 * 60 * 60 * 1000;
/// The same after a check that has found a problem.
const TEND_AGAIN_MS: u64 = 60 * 60 * 1000;

/// The kinds of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    /// Save the parts of this node.
    Save(BackupId),
    /// Let parts follow their disks to other nodes.
    Gather(BackupId),
    /// Fail the parts of lost nodes, or a backup of a restored state.
    GiveUp(BackupId),
    /// Save the manifest.
    End(BackupId),
    Check(BackupId),
    /// Delete all backups of the repository that wait for it.
    Delete,
    Tend,
}

impl Work {
    fn kind(self) -> u8 {
        match self {
            Self::Save(_) => 0,
            Self::GiveUp(_) => 1,
            Self::End(_) => 2,
            Self::Check(_) => 3,
            Self::Delete => 4,
            Self::Tend => 5,
            Self::Gather(_) => 6,
        }
    }
}

/// Work on one repository, or on a whole target if `project` is empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Task {
    pub work: Work,
    pub target: String,
    pub project: ProjectName,
}

/// Whether an open part waits for a node that is down or was removed.
pub(super) fn is_lost(state: &State, part: &Part) -> bool {
    part.is_open() && state.node(part.node).is_none_or(|node| node.offer.status == NodeStatus::Down)
}

fn is_due(target: &TargetRecord, now_ms: u64) -> bool {
    let period = if target.problem.is_some() { TEND_AGAIN_MS } else { TEND_MS };
    // A time in the future is from a wrong clock.
    now_ms.abs_diff(target.tended_at_ms) >= period
}

fn of_leader(state: &State, backup: &BackupRecord) -> Option<Work> {
    match backup.phase {
        BackupPhase::Running if state.is_from_before_recovery(backup) => Some(Work::GiveUp(backup.id)),
        BackupPhase::Running if backup.parts.iter().any(|part| state.is_scattered(&backup.project, part)) => {
            Some(Work::Gather(backup.id))
        }
        BackupPhase::Running if backup.parts.iter().any(|part| is_lost(state, part)) => {
            Some(Work::GiveUp(backup.id))
        }
        BackupPhase::Running => (!backup.parts.iter().any(Part::is_open)).then_some(Work::End(backup.id)),
        BackupPhase::Deleting => (!state.awaits_operator() || backup.purges).then_some(Work::Delete),
        _ => backup.is_being_checked().then_some(Work::Check(backup.id)),
    }
}

/// The position of the part that a node has to save now.
pub(super) fn next_part(state: &State, backup: &BackupRecord, node: NodeId) -> Option<usize> {
    let continues = backup.phase == BackupPhase::Running && !state.is_from_before_recovery(backup);
    backup.parts.iter().position(|part| {
        let waits = || state.is_scattered(&backup.project, part) || state.is_part_moving(part);
        continues && part.node == node && part.is_open() && !waits()
    })
}

/// All work of this node, that of the oldest backup first.
pub(super) fn wanted(state: &State, node: NodeId, leads: bool, now_ms: u64) -> Vec<Task> {
    let mut tasks = Vec::new();
    for backup in state.busy_backups() {
        let save = next_part(state, backup, node).map(|_| Work::Save(backup.id));
        let all = save.into_iter().chain(of_leader(state, backup).filter(|_| leads));
        let task = |work| Task { work, target: backup.target.clone(), project: backup.project.clone() };
        tasks.extend(all.map(task));
    }
    if leads && !state.awaits_operator() {
        let due = state.backup_targets().filter(|target| is_due(target, now_ms));
        tasks.extend(due.map(|it| Task {
            work: Work::Tend,
            target: it.name.clone(),
            project: ProjectName::default(),
        }));
    }
    tasks
}

/// The tasks to have now. A repository gets one of each kind, so that a large project or a slow target does
/// not hold up the others.
pub(super) fn choose(mut wanted: Vec<Task>, is_running: impl Fn(&Task) -> bool) -> Vec<Task> {
    wanted.sort_by_key(|task| !is_running(task));
    let mut lanes = BTreeMap::<u8, BTreeSet<(String, ProjectName)>>::new();
    wanted.retain(|task| {
        let taken = lanes.entry(task.work.kind()).or_default();
        let of_target = taken.iter().filter(|(target, _)| *target == task.target).count();
        of_target < AT_ONCE / 2
            && taken.len() < AT_ONCE
            && taken.insert((task.target.clone(), task.project.clone()))
    });
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn save(id: u128, target: &str, project: &str) -> Task {
        Task { work: Work::Save(BackupId::from_u128(id)), target: target.into(), project: project.into() }
    }

    #[test]
    fn a_slow_target_or_a_busy_project_leaves_room_for_others_and_running_tasks_continue() {
        let [first, second, third, fourth, other] = [
            save(1, "slow", "a"),
            save(2, "slow", "a"),
            save(3, "slow", "b"),
            save(4, "slow", "c"),
            save(5, "fast", "a"),
        ];
        let all = vec![first.clone(), second.clone(), third.clone(), fourth, other.clone()];
        assert_eq!(choose(all.clone(), |_| false), [first, third.clone(), other.clone()]);
        assert_eq!(choose(all, |task| *task == second), [second.clone(), third, other]);
    }
}
