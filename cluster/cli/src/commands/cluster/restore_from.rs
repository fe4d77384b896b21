//! `cluster restore from`: restores a cluster onto empty hosts, and follows the cluster's work.

use std::time::{Duration, Instant};

use blixard_api::backup::PutBackupTarget;
use blixard_api::endpoint;
use blixard_api::moment::show as moment;
use blixard_api::state_backup::{RestoreState, StateRestorePhase, StateRestoreView};
use clap::Args;

use super::difference::describe;
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::options::backup_place::PlaceOptions;
use crate::options::moments::parse_past_moment;
use crate::output::progress::Progress;
use crate::remote::context::Context;

/// Time between two reads of the restore.
const PAUSE: Duration = Duration::from_millis(250);
/// For how long a node may be unreachable, or a cluster without a leader.
const PATIENCE: Duration = Duration::from_secs(60);
const STATUS: &str = "blixard cluster restore status";

/// `cluster restore from`
#[derive(Debug, Args)]
pub struct FromOptions {
    #[command(flatten)]
    place: PlaceOptions,
    /// Time to restore, such as 2h or 2026-01-31T14:00:00Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = parse_past_moment)]
    at: Option<u64>,
    /// Id of the cluster, if the place has backups of several
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Restore shared volumes as ordinary ones; without this they and their VMs are left out
    #[arg(long)]
    unshare: bool,
    /// Take over the volumes that are still on Ceph, with their newest data. The old hosts lose their access
    #[arg(long, conflicts_with = "no_adopt_volumes")]
    adopt_volumes: bool,
    /// Leave the volumes on Ceph alone, and restore new ones from their backups
    #[arg(long)]
    no_adopt_volumes: bool,
    /// Restore all disks to this storage, or to `local` [default: the one that each had]
    #[arg(long, value_name = "NAME")]
    storage: Option<String>,
    /// The old hosts are off: start the VMs that ran at once, not at `finish`. --adopt-volumes implies this
    #[arg(long)]
    start: bool,
    /// Return as soon as the cluster has accepted the request
    #[arg(short, long)]
    detach: bool,
}

/// `cluster restore from`.
pub async fn restore_from(context: &Context, options: FromOptions) -> Result<u8, CliError> {
    let PutBackupTarget { place, secret_key, recovery_key, .. } = options.place.request()?;
    let recovery_key = recovery_key.ok_or_else(|| CliError::Usage {
        message: "a restore needs the recovery key, which `blixard backup key` has printed".into(),
        suggestion: "--key-file FILE, or a pipe and --key-file -".into(),
    })?;
    let wanted = RestoreState {
        place,
        secret_key,
        recovery_key,
        at_ms: options.at,
        cluster: options.cluster,
        unshare: options.unshare,
        storage: options.storage,
        adopt_volumes: (options.adopt_volumes || options.no_adopt_volumes).then_some(options.adopt_volumes),
        start: options.start,
    };
    let reading = Progress::start(context.output, "reading the backup of the cluster's state");
    let mut view = context.client.call(endpoint::RestoreState.at([]).json(&wanted)).await?;
    drop(reading);
    if !options.detach {
        view = tokio::select! {
            biased;
            () = interrupted() => Err(stopped("interrupted; the restore continues in the cluster", code::INTERRUPTED)),
            ended = follow(context, view) => ended,
        }?;
    }
    if context.output.structured() {
        context.output.value(&view)?;
    } else {
        lines(&view).iter().try_for_each(|line| context.output.line(line))?;
    }
    if let Some(problem) = &view.problem {
        let message = format!("the restore has failed: {problem}");
        return Err(CliError::Vm {
            message,
            suggestion: "repeat this command to continue".into(),
            code: code::ERROR,
        });
    }
    if view.differences.iter().any(|difference| difference.needs.is_some()) {
        return Err(stopped("some VMs or volumes were not restored", code::ERROR));
    }
    Ok(0)
}

fn stopped(message: impl Into<String>, code: u8) -> CliError {
    CliError::Vm { message: message.into(), suggestion: STATUS.into(), code }
}

async fn follow(context: &Context, mut view: StateRestoreView) -> Result<StateRestoreView, CliError> {
    let (mut answered, mut shown) = (Instant::now(), None::<(String, Progress)>);
    while !matches!(view.phase, StateRestorePhase::Ended | StateRestorePhase::Failed) {
        let text = match view.progress.total {
            0 => "restoring projects, networks and secrets".to_owned(),
            total => format!("restoring VMs and volumes ({} of {total} are back)", view.progress.done),
        };
        if shown.as_ref().is_none_or(|(before, _)| *before != text) {
            drop(shown.take());
            let progress = Progress::start(context.output, &text);
            if !(progress.is_shown() || context.output.quiet || context.output.structured()) {
                context.output.note(&text);
            }
            shown = Some((text, progress));
        }
        if let Some((running, (_, progress))) = view.progress.running.as_ref().zip(shown.as_ref())
            && progress.is_shown()
            && let Ok(restore) = context
                .client
                .call(endpoint::GetBackupRestore.at((&running.project, &running.id.to_string())))
                .await
        {
            progress.bytes(restore.progress.done, restore.progress.total);
        }
        tokio::time::sleep(PAUSE).await;
        match context.client.call(endpoint::GetStateRestore.at([])).await {
            Ok(newer) => (view, answered) = (newer, Instant::now()),
            Err(error) if error.retryable() && answered.elapsed() < PATIENCE => {}
            Err(error) => {
                let error = CliError::from(error);
                let message = format!("{}; the restore may continue in the cluster", error.to_api().message);
                return Err(stopped(message, error.code()));
            }
        }
    }
    Ok(view)
}

fn lines(view: &StateRestoreView) -> Vec<String> {
    let (state, counts) =
        (format!("cluster {} as of {}", view.cluster, moment(view.state_at_ms)), &view.progress);
    let mut lines = match view.phase {
        StateRestorePhase::Ended => {
            vec![format!("Restored the {state}, with {} of {} VMs and volumes.", counts.done, counts.total)]
        }
        StateRestorePhase::Failed => return Vec::new(),
        _ => return vec![format!("Restoring the {state}. Follow it: {STATUS}")],
    };
    for (title, is_missing) in [("Differences:", false), ("Not restored:", true)] {
        let part = view.differences.iter().filter(|it| it.needs.is_some() == is_missing).flat_map(describe);
        let part: Vec<String> = part.collect();
        if !part.is_empty() {
            lines.extend([String::new(), title.to_owned()].into_iter().chain(part));
        }
    }
    let finish = "Jobs, schedules and failover are paused. When all is right: blixard cluster restore finish";
    lines.extend([String::new(), finish.to_owned()]);
    lines
}
