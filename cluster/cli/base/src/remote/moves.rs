//! Begins moves between nodes, and follows them. The cluster does the work.

use std::time::{Duration, Instant};

use blixard_api::moves::{Migrate, MoveFailure, MoveMethod, MovePhase, MoveProgress, MoveSubject, MoveView};
use blixard_api::{VmId, client, endpoint};

use super::context::Context;
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;
use crate::units::{now_ms, show_bytes};

/// First and longest pause between two reads.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(300));
/// For how long a node may be unreachable, or a cluster without a leader.
const PATIENCE: Duration = Duration::from_secs(60);
/// Longest wait until the source has deleted its copy. A source that is down does that when it is back.
const CLEANING_TIME: Duration = Duration::from_secs(60);

/// The request for a new move without a restart.
pub fn request(to: Option<&str>) -> Result<Migrate, CliError> {
    Ok(Migrate::new(VmId::from_parts(now_ms(), client::random()?), to.map(str::to_owned)))
}

/// Moves a VM that does not run, and waits until it has arrived.
pub async fn move_vm(context: &Context, vm: &str, to: &str) -> Result<MoveView, CliError> {
    let begun = context.client.migrate(&context.project, (MoveSubject::Vm, vm), &request(Some(to))?).await?;
    follow(context, begun, None).await
}

/// Follows a move with a progress line, until it is complete or the user presses Ctrl-C.
pub async fn watch(context: &Context, begun: MoveView) -> Result<MoveView, CliError> {
    let what = format!("moving {} from {} to {}", begun.name, begun.from, begun.to);
    let progress = Progress::start(context.output, &what);
    let left = unfinished(&begun, "interrupted", code::INTERRUPTED);
    let done = tokio::select! {
        biased;
        () = interrupted() => Err(left),
        done = follow(context, begun, Some(&progress)) => done,
    }?;
    drop(progress);
    context.note(&summary(&done));
    Ok(done)
}

/// Waits until a move is complete.
pub async fn follow(
    context: &Context,
    mut now: MoveView,
    shown: Option<&Progress>,
) -> Result<MoveView, CliError> {
    let (id, mut pause, mut answered) = (now.id.to_string(), PAUSES.0, Instant::now());
    let mut arrived = None;
    loop {
        match now.phase {
            MovePhase::Done => return Ok(now),
            MovePhase::Failed => return Err(failed(&now)),
            MovePhase::Cleaning if arrived.get_or_insert_with(Instant::now).elapsed() > CLEANING_TIME => {
                context.note(&format!("{} has not deleted its copy yet, and will do that later.", now.from));
                return Ok(now);
            }
            _ => {}
        }
        if let Some(progress) = shown {
            progress.detail(&activity(&now));
        }
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(PAUSES.1);
        match context.client.call(endpoint::GetMove.at((&now.project, &id))).await {
            Ok(read) => (now, answered) = (read, Instant::now()),
            Err(error) if error.retryable() && answered.elapsed() < PATIENCE => {}
            Err(error) if error.status() == Some(404) => return Err(error.into()),
            Err(error) => {
                let error = CliError::from(error);
                return Err(unfinished(&now, &error.to_api().message, error.code()));
            }
        }
    }
}

/// What a move does, in a few words.
pub fn activity(now: &MoveView) -> String {
    let MoveProgress { disk_bytes, disk_total_bytes, memory_bytes, memory_total_bytes, round, .. } =
        now.progress;
    match now.phase {
        MovePhase::Stopping => return "shutting down".into(),
        MovePhase::Copying => {}
        MovePhase::HandedOver => return "handing over".into(),
        MovePhase::Cleaning => return "deleting the old copy".into(),
        other => return other.to_string(),
    }
    let part = |what: &str, done: u64, total: u64| {
        (total > 0).then(|| format!("{what} {} of {}", show_bytes(done), show_bytes(total.max(done))))
    };
    let percent = now.progress.throttle_percent;
    let parts = [
        part("disks", disk_bytes, disk_total_bytes),
        part("memory", memory_bytes, memory_total_bytes),
        (round > 1).then(|| format!("round {round}")),
        (percent > 0).then(|| format!("guest slowed by {percent}%")),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    if parts.is_empty() { "preparing".into() } else { parts.join(", ") }
}

/// The length of a pause in milliseconds.
pub fn show_pause(pause_us: u64) -> String {
    format!("{}.{} ms", pause_us / 1000, pause_us % 1000 / 100)
}

/// The VMs and volumes that move besides the one with this name.
pub fn companions(name: &str, vms: &[String], volumes: &[String]) -> String {
    let others: Vec<&str> = vms.iter().chain(volumes).map(String::as_str).filter(|it| *it != name).collect();
    if others.is_empty() { String::new() } else { format!(", together with {}", others.join(", ")) }
}

/// How VMs move, as an adverb with a space in front of it.
pub fn manner(method: MoveMethod) -> &'static str {
    match method {
        MoveMethod::Live => " live",
        MoveMethod::Restart => " with a restart",
        MoveMethod::Idle | MoveMethod::Unknown(_) => "",
    }
}

fn summary(done: &MoveView) -> String {
    let MoveView { name, from, to, .. } = done;
    let (how, others) = (manner(done.method), companions(name, &done.vms, &done.volumes));
    let copied = show_bytes(done.progress.disk_bytes.saturating_add(done.progress.memory_bytes));
    let pause = done.pause_us.map(|us| format!(" The guest was paused for {}.", show_pause(us)));
    format!("Moved {name}{how} from {from} to {to}{others} ({copied} copied).{}", pause.unwrap_or_default())
}

/// The command that has begun a move, without its target.
fn command(of: &MoveView) -> String {
    let verb = if of.subject == MoveSubject::Volume { "volume move" } else { "migrate" };
    format!("blixard {verb} -p {} {}", of.project, of.name)
}

fn failed(now: &MoveView) -> CliError {
    let MoveView { name, from, to, project, .. } = now;
    let reason = now.reason.as_deref().unwrap_or("the reason is unknown");
    let vm = now.vms.iter().find(|vm| *vm == name).or(now.vms.first()).unwrap_or(name);
    let restart = format!("blixard migrate -p {project} --restart --to {to} {vm}");
    let (suggestion, code) = match now.failure {
        Some(MoveFailure::Cancelled | MoveFailure::Changed) => {
            (format!("blixard events -p {project}, then repeat the command"), code::CONFLICT)
        }
        Some(MoveFailure::NoRoom) => {
            (format!("make room on {to}, or choose another node"), code::NO_CAPACITY)
        }
        Some(MoveFailure::Incompatible) if now.method == MoveMethod::Live => {
            (format!("choose another node, or let the guest boot there: {restart}"), code::ERROR)
        }
        Some(MoveFailure::Incompatible) => ("choose another node".into(), code::ERROR),
        Some(MoveFailure::NotConverging) => {
            (format!("repeat the command when the guest writes less, or: {restart}"), code::ERROR)
        }
        _ => {
            (format!("blixard doctor --cluster checks {from} and {to}; then repeat the command"), code::ERROR)
        }
    };
    CliError::Vm {
        message: format!("{name} has not moved to {to}, and is still on {from}: {reason}"),
        suggestion,
        code,
    }
}

fn unfinished(of: &MoveView, cause: &str, code: u8) -> CliError {
    CliError::Vm {
        message: format!("{cause}; the move continues in the cluster"),
        suggestion: format!(
            "see it with: blixard migrate -p {} --list; end it with: {} --cancel",
            of.project,
            command(of)
        ),
        code,
    }
}
