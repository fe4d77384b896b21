//! `backup create`, `verify` and `rm`. The cluster does the work, and these commands follow it.

use std::time::{Duration, Instant};

use blixard_api::BackupId;
use blixard_api::backup::{BackupPhase, BackupView, BytesDone, CreateBackup};
use blixard_api::client::{self, ClientError};
use blixard_api::endpoint;
use clap::Args;

use super::subject::Named;
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;
use crate::output::results::{created, lines, report_errors};
use crate::remote::context::Context;
use crate::units::{now_ms, show_bytes};

/// First and longest pause between two reads of a backup.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// For how long a node may be unreachable, or a cluster without a leader.
const PATIENCE: Duration = Duration::from_secs(60);

/// Whether to wait for the cluster.
#[derive(Debug, Args)]
pub struct Detach {
    /// Return as soon as the cluster has accepted the request
    #[arg(short, long)]
    pub detach: bool,
}

/// Options of `backup create`.
#[derive(Debug, Args)]
pub struct CreateOptions {
    /// vm:NAME, volume:NAME, app:NAME or project; NAME alone if only one of these has it
    pub subject: Named,
    /// Where to store it [default: the default target]
    #[arg(long, value_name = "NAME")]
    pub target: Option<String>,
    #[command(flatten)]
    pub wait: Detach,
}

pub async fn create(context: &Context, options: CreateOptions) -> Result<u8, CliError> {
    let (id, subject) =
        (BackupId::from_parts(now_ms(), client::random()?), options.subject.resolve(context).await?);
    let new = CreateBackup { id, subject, target: options.target };
    let mut backup = context.client.call(endpoint::CreateBackup.at([&context.project]).json(&new)).await?;
    if !options.wait.detach {
        let progress = Progress::start(context.output, &format!("backing up {}", backup.subject));
        let is_running =
            |backup: &BackupView| (backup.phase == BackupPhase::Running).then_some(backup.progress);
        let followed = follow(context, id, "backup", &progress, is_running);
        backup =
            until_interrupted(context, "the backup", followed).await?.ok_or_else(|| removed(context, id))?;
        let cause = backup.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
        match backup.phase {
            BackupPhase::Complete => {}
            BackupPhase::Deleting => return Err(removed(context, id)),
            BackupPhase::Failed => {
                return Err(failed(context, id, format!("the backup {id} has failed{cause}")));
            }
            phase => return Err(failed(context, id, format!("the backup {id} is {phase}{cause}"))),
        }
        let (read, added) = (show_bytes(backup.progress.done), show_bytes(backup.added_bytes));
        progress.finish(&format!(
            "backed up {} to {} ({read} read, {added} added)",
            backup.subject, backup.target
        ));
    }
    created(context.output, &backup, &id.to_string())
}

pub async fn verify(context: &Context, id: &str, wait: &Detach) -> Result<u8, CliError> {
    let mut backup = context.client.call(endpoint::VerifyBackup.at((&context.project, id))).await?;
    let id = backup.id;
    if !wait.detach {
        let progress =
            Progress::start(context.output, &format!("verifying the backup of {}", backup.subject));
        let is_running = |backup: &BackupView| {
            let check = backup.check.as_ref().filter(|check| check.ended_at_ms.is_none());
            check.filter(|_| backup.phase != BackupPhase::Deleting).map(|check| check.progress)
        };
        let followed = follow(context, id, "check", &progress, is_running);
        let found = until_interrupted(context, "the check", followed).await?;
        backup = found.filter(|it| it.phase != BackupPhase::Deleting).ok_or_else(|| removed(context, id))?;
        let unchecked = backup.check.as_ref().map_or(Some("its check was lost"), |it| it.problem.as_deref());
        if let Some(problem) = unchecked {
            return Err(failed(context, id, format!("cannot verify the backup {id}: {problem}")));
        }
        if let Some(damage) = &backup.damage {
            return Err(CliError::Vm {
                message: format!("the backup {id} is damaged: {damage}"),
                suggestion: format!(
                    "make a new one: blixard backup create -p {} --target {} {}",
                    context.project, backup.target, backup.subject
                ),
                code: code::ERROR,
            });
        }
        progress.finish("verified all data");
    }
    created(context.output, &backup, &id.to_string())
}

pub async fn remove(context: &Context, ids: &[String], wait: &Detach) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    // All removals begin first, so that they can share a prune.
    let mut results = Vec::new();
    for id in ids {
        let begin = async {
            let id = client.call(endpoint::GetBackup.at((project, id))).await?.id;
            client.call(endpoint::DeleteBackup.at((project, &id.to_string()))).await.map(|()| id)
        };
        results.push(begin.await.map_err(CliError::from));
    }
    if !wait.detach {
        let all = async {
            for result in &mut results {
                if let Ok(id) = *result {
                    *result = until_removed(context, id).await.map(|()| id);
                }
            }
            Ok(())
        };
        if let Err(error) = until_interrupted(context, "the removal", all).await {
            report_errors(context.output, results);
            return Err(error);
        }
    }
    let (removed, code) = report_errors(context.output, results);
    lines(context.output, &removed.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    Ok(code)
}

async fn until_removed(context: &Context, id: BackupId) -> Result<(), CliError> {
    let progress = Progress::start(context.output, &format!("removing {id}"));
    let is_running = |backup: &BackupView| {
        (backup.phase != BackupPhase::Deleting || backup.problem.is_none()).then(BytesDone::default)
    };
    let Some(backup) = follow(context, id, "removal", &progress, is_running).await? else { return Ok(()) };
    let problem = backup.problem.unwrap_or_default();
    Err(failed(
        context,
        id,
        format!("cannot remove the backup {id} now, and the cluster keeps trying: {problem}"),
    ))
}

/// Reads a backup as long as `running` returns its progress. Returns `None` if the backup is gone.
async fn follow(
    context: &Context,
    id: BackupId,
    work: &str,
    progress: &Progress,
    running: impl Fn(&BackupView) -> Option<BytesDone>,
) -> Result<Option<BackupView>, CliError> {
    let (mut pause, mut answered) = (PAUSES.0, Instant::now());
    loop {
        match context.client.call(endpoint::GetBackup.at((&context.project, &id.to_string()))).await {
            Ok(backup) => {
                let Some(BytesDone { done, total }) = running(&backup) else { return Ok(Some(backup)) };
                if total > 0 {
                    progress.bytes(done, total);
                }
                answered = Instant::now();
            }
            Err(error) if error.status() == Some(404) => return Ok(None),
            Err(error) if error.retryable() && answered.elapsed() < PATIENCE => {}
            Err(error) => return Err(lost(context, id, work, error)),
        }
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(PAUSES.1);
    }
}

async fn until_interrupted<T>(
    context: &Context,
    work: &str,
    wait: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        biased;
        () = interrupted() => Err(CliError::Vm {
            message: format!("interrupted; {work} continues in the cluster"),
            suggestion: format!("blixard backup ls -p {}", context.project),
            code: code::INTERRUPTED,
        }),
        result = wait => result,
    }
}

fn inspect_command(context: &Context, id: BackupId) -> String {
    format!("blixard backup inspect -p {} {id}", context.project)
}

fn failed(context: &Context, id: BackupId, message: String) -> CliError {
    CliError::Vm { message, suggestion: inspect_command(context, id), code: code::ERROR }
}

fn lost(context: &Context, id: BackupId, work: &str, error: ClientError) -> CliError {
    let error = CliError::from(error);
    let message = format!("{}; the {work} continues in the cluster", error.to_api().message);
    CliError::Vm { message, suggestion: inspect_command(context, id), code: error.code() }
}

fn removed(context: &Context, id: BackupId) -> CliError {
    let suggestion = format!("blixard backup ls -p {}", context.project);
    CliError::Vm {
        message: format!("the backup {id} was removed meanwhile"),
        suggestion,
        code: code::CONFLICT,
    }
}
