//! Looks after a target once a day: lists its backups, checks a share of its data, and prunes it.

use std::collections::BTreeMap;

use blixard_api::backup::BackupPhase;
use blixard_backup_api::Target;

use super::work::TEND_MS;
use super::{patiently, reason, report};
use crate::background::propose;
use crate::service::backups::{catalog, worker};
use crate::service::{Api, Failure};
use crate::state::backup::{BackupChange, BackupCommand};
use crate::state::{Command, State};

/// In so many days all data of a target is read once.
const SHARES: u32 = 30;
/// How many failed backups of a subject stay in the list.
const FAILURES_KEPT: usize = 3;

/// Looks after a target, and reports its problems.
pub(super) async fn tend(api: &Api, name: &str) {
    let problems = find_problems(api, name).await.unwrap_or_else(|failure| vec![reason(failure)]);
    let problem = (!problems.is_empty()).then(|| problems.join("; "));
    if let Some(problem) = &problem {
        tracing::warn!(target = name, "a backup target has a problem: {problem}");
    }
    report(api, BackupCommand::Tended { name: name.to_owned(), problem }.into()).await;
}

async fn find_problems(api: &Api, name: &str) -> Result<Vec<String>, Failure> {
    let catalog::Findings { gone, unreadable } = api.list_backup_target(name).await?;
    let mut problems = Vec::new();
    problems.extend((gone > 0).then(|| format!("another program has removed {gone} of its backups")));
    problems.extend((unreadable > 0).then(|| format!("{unreadable} of its snapshots cannot be read")));
    // A restored state may list a complete backup as failed. The listing has corrected that if it could.
    if unreadable == 0 {
        let old = old_failures(&api.consensus.replica().state(), name);
        propose(&api.consensus, old).await;
    }
    let target = api.open_backup_target(name).await?;
    for repository in worker().repositories(&target).await? {
        let problem = tend_repository(api, name, &target, &repository).await.err();
        problems.extend(problem.map(|problem| format!("{repository}: {problem}")));
    }
    Ok(problems)
}

async fn tend_repository(api: &Api, name: &str, target: &Target, repository: &str) -> Result<(), String> {
    let share = u32::try_from(api.consensus.clock().now_ms() / TEND_MS % u64::from(SHARES)).unwrap_or(0);
    let upkeep = move || async move { worker().upkeep(target, repository, true, (share, SHARES)).await };
    let damaged = patiently(upkeep).await.map_err(|error| error.message)?.damaged_files;
    if damaged == 0 {
        return Ok(());
    }
    let checks = {
        let state = api.consensus.replica().state();
        let backups = state.backups_of(catalog::project_of(repository).unwrap_or_default(), None);
        backups
            .filter(|it| it.target == name && it.has_data())
            .map(|it| BackupChange::Check.of(it.id))
            .collect()
    };
    propose(&api.consensus, checks).await;
    Err(format!("{damaged} files were damaged; `blixard backup ls` shows the backups that have lost data"))
}

/// The commands that remove all failed backups of a target except the newest ones of each subject.
fn old_failures(state: &State, target: &str) -> Vec<Command> {
    let mut by_subject = BTreeMap::<_, Vec<_>>::new();
    for backup in state.backups().filter(|it| it.target == target && it.phase == BackupPhase::Failed) {
        by_subject.entry((&backup.project, &backup.subject)).or_default().push(backup.id);
    }
    let old = by_subject.into_values().flat_map(|ids| ids.into_iter().rev().skip(FAILURES_KEPT));
    old.map(|id| BackupChange::Delete.of(id)).collect()
}
