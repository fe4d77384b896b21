//! Looks after a target once a day: lists its backups, checks a share of its data, and prunes it.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::backup::BackupPhase;
use blixard_api::{ProjectName, ProjectStr};
use blixard_backup_api::{Error, ErrorKind, Upkeep};

use super::check::check_all;
use super::work::TEND_MS;
use super::{patiently, report};
use crate::background::propose;
use crate::operations::backups::{catalog, worker};
use crate::operations::{Api, Failure};
use crate::state::backup::{BackupChange, BackupCommand};
use crate::state::{Command, State};

/// In so many days all data of a target is read once.
const SHARES: u32 = 30;
/// How many failed backups of a subject stay in the list.
const FAILURES_KEPT: usize = 3;

/// Looks after a target, and reports its problems.
pub(super) async fn tend(api: &Api, name: &str) {
    let problems = find_problems(api, name).await.unwrap_or_else(|failure| vec![failure.reason()]);
    let problem = (!problems.is_empty()).then(|| problems.join("; "));
    if let Some(problem) = &problem {
        tracing::warn!(target = name, "a backup target has a problem: {problem}");
    }
    report(api, BackupCommand::Tended { name: name.to_owned(), problem }.into()).await;
}

async fn find_problems(api: &Api, name: &str) -> Result<Vec<String>, Failure> {
    let catalog::Findings { mut problems, doubtful } = api.list_backup_target(name).await?;
    if api.consensus.replica().state().is_read_only(name) {
        return Ok(problems);
    }
    let old = old_failures(&api.consensus.replica().state(), name, &doubtful);
    propose(&api.consensus, old).await;
    let target = api.open_backup_target(name).await?;
    for repository in worker().repositories(&target).await? {
        let project = catalog::project_of(&repository).unwrap_or_default();
        let share = u32::try_from(api.consensus.clock().now_ms() / TEND_MS % u64::from(SHARES)).unwrap_or(0);
        let (target, path, prunes) = (&target, &repository, !doubtful.contains(project));
        let upkeep = move || async move { worker().upkeep(target, path, prunes, (share, SHARES)).await };
        let problem = judge(api, name, project, patiently(upkeep).await).await;
        problems.extend(problem.map(|problem| format!("{repository}: {problem}")));
    }
    Ok(problems)
}

/// The problem in the result of an upkeep. Asks for the checks that show which backups have lost data.
async fn judge(api: &Api, name: &str, project: &ProjectStr, result: Result<Upkeep, Error>) -> Option<String> {
    let is_known = {
        let state = api.consensus.replica().state();
        state.backups_of(project, None).any(|backup| backup.target == name && backup.damage.is_some())
    };
    let (problem, is_new) = match result {
        Ok(upkeep) if upkeep.damaged_files == 0 => return None,
        Ok(upkeep) => (format!("{} files were damaged", upkeep.damaged_files), true),
        Err(error) if error.kind == ErrorKind::Damaged && !project.is_empty() => {
            ("it cannot be pruned while a backup lacks data".to_owned(), !is_known)
        }
        Err(error) => return Some(error.message),
    };
    if is_new {
        check_all(api, name, project).await;
    }
    Some(format!("{problem}; `blixard backup ls` shows the damaged backups"))
}

/// The commands that remove all failed backups of a target except the newest ones of each subject. A restored
/// state may list a complete backup as failed, and only a listing without doubts has corrected that.
fn old_failures(state: &State, target: &str, doubtful: &BTreeSet<ProjectName>) -> Vec<Command> {
    let mut by_subject = BTreeMap::<_, Vec<_>>::new();
    let failed = state.backups().filter(|it| it.target == target && it.phase == BackupPhase::Failed);
    for backup in failed.filter(|it| !doubtful.contains(&it.project)) {
        by_subject.entry((&backup.project, &backup.subject)).or_default().push(backup.id);
    }
    let old = by_subject.into_values().flat_map(|ids| ids.into_iter().rev().skip(FAILURES_KEPT));
    old.map(|id| BackupChange::Delete.of(id)).collect()
}
