//! `compose logs --follow`: prints the output of services through their restarts and replacements.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use blixard_api::VmId;
use blixard_api::client::{LogsQuery, now_ms};
use blixard_api::vm::{Phase, VmView};
use blixard_workflow::exit::ended;
use blixard_workflow::survey;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::sleep;

use crate::commands::logs::check_count;
use crate::commands::logs::position::Position;
use crate::error::{CliError, code};
use crate::remote::context::Context;

/// Time between two searches for new starts, for [`BUSY_TIME`] after a log has ended.
const BUSY_PAUSE: Duration = Duration::from_millis(250);
const BUSY_TIME: Duration = Duration::from_secs(30);
/// The same at other times.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// For how long the node may be unreachable.
const PATIENCE: Duration = Duration::from_secs(60);

/// What is known of a VM whose log is not open.
#[derive(Default)]
struct Progress {
    position: Position,
    /// It had a log when the command began, so `--tail` applies to it.
    is_old: bool,
    /// The start whose log was read last.
    start: Option<u64>,
    /// That log has ended after the VMs were last listed.
    is_recent: bool,
    /// That start has nothing more to read.
    is_done: bool,
    /// The user knows that the log cannot be read just now.
    is_reported: bool,
}

impl Progress {
    /// Whether the log has to be opened.
    fn is_due(&mut self, vm: &VmView) -> bool {
        // A log that is open goes on if its VM restarts quickly.
        if std::mem::take(&mut self.is_recent) && ended(vm) && self.start != Some(vm.start) {
            (self.start, self.is_done) = (Some(vm.start), false);
        }
        match self.start {
            Some(start) if start == vm.start => !self.is_done,
            // Until a new start has begun, the console is that of the one before it.
            Some(_) => has_begun(vm),
            None => self.is_old || has_begun(vm),
        }
    }
}

fn has_begun(vm: &VmView) -> bool {
    ended(vm) || (vm.started_at_ms.is_some() && !matches!(vm.phase, Phase::Pending | Phase::Preparing))
}

/// Follows the VMs of an application that `is_chosen` accepts, until all have ended and nothing is about to
/// start one. `has_names` puts their names in front of the lines.
pub async fn follow(
    context: &Context,
    application: &str,
    is_chosen: impl Fn(&VmView) -> bool,
    query: LogsQuery<'_>,
    has_names: bool,
) -> Result<u8, CliError> {
    // A VM whose log is open has no value.
    let mut known = HashMap::<VmId, Option<Progress>>::new();
    let mut readers = FuturesUnordered::new();
    let (mut answered, mut busy_until) = (Instant::now(), Instant::now());
    let (mut is_first, mut was_idle, mut width, mut exit) = (true, false, 0, 0);
    loop {
        let is_over = query.until_ms.is_some_and(|until| until <= now_ms());
        let mut vms = match survey::vms(&context.client, &context.project, application).await {
            Err(error) if error.retryable() && !is_first && answered.elapsed() < PATIENCE => {
                sleep(IDLE_PAUSE).await;
                continue;
            }
            listed => listed?,
        };
        answered = Instant::now();
        vms.retain(&is_chosen);
        check_count(vms.len())?;
        width = vms.iter().map(|vm| vm.name.len()).fold(width, usize::max);
        for vm in &vms {
            let is_old = is_first && (vm.start > 1 || has_begun(vm));
            let new = || Some(Progress { is_old, ..Progress::default() });
            if let Some(progress) = known.entry(vm.id).or_insert_with(new).take_if(|it| it.is_due(vm)) {
                readers.push(read(context, vm.clone(), progress, query, has_names.then_some(width)));
            }
        }
        is_first = false;
        let is_idle = readers.is_empty() && vms.iter().all(|vm| ended(vm) && !vm.restarting);
        if is_idle && was_idle {
            return Ok(exit);
        }
        // A rollout may create its last VM and end just after the list was made, so the list is made again.
        was_idle = is_idle && !has_rollout(context, application).await;
        let pause = if Instant::now() < busy_until { BUSY_PAUSE } else { IDLE_PAUSE };
        let mut ends = vec![];
        if is_over {
            ends = readers.by_ref().collect().await;
        } else if !was_idle {
            tokio::select! {
                Some(end) = readers.next() => ends.push(end),
                () = sleep(pause) => {}
            }
            ends.extend(std::iter::from_fn(|| readers.next().now_or_never().flatten()));
        }
        for end in ends {
            let (id, progress, code) = end?;
            known.insert(id, Some(progress));
            exit = if exit == 0 { code } else { exit };
            busy_until = Instant::now() + BUSY_TIME;
        }
        if is_over {
            return Ok(exit);
        }
    }
}

/// Whether a rollout is under way, or may be.
async fn has_rollout(context: &Context, application: &str) -> bool {
    match context.client.rollout(&context.project, application, 0, None).await {
        Ok(rollout) => rollout.ended_at_ms.is_none(),
        Err(error) => error.retryable(),
    }
}

/// Prints a log until it ends or breaks off. Also returns the exit code for a log that was given up.
async fn read(
    context: &Context,
    vm: VmView,
    mut progress: Progress,
    query: LogsQuery<'_>,
    width: Option<usize>,
) -> Result<(VmId, Progress, u8), CliError> {
    match progress.start.replace(vm.start) {
        Some(start) if start != vm.start => progress.position.forget_console(),
        Some(_) if !ended(&vm) => sleep(BUSY_PAUSE).await,
        _ => {}
    }
    (progress.is_recent, progress.is_done) = (true, ended(&vm));
    let query = LogsQuery { tail: query.tail.filter(|_| progress.is_old), ..query };
    match progress.position.follow(context, &vm, query, width).await {
        Ok(()) => progress.is_reported = false,
        // It is gone, or has no log yet. Then all that it writes is new.
        Err(CliError::Client(error)) if matches!(error.status(), Some(404 | 409)) => progress.is_old = false,
        Err(CliError::Client(error)) if error.retryable() && !ended(&vm) => {
            if !std::mem::replace(&mut progress.is_reported, true) {
                context.note(&format!("Waiting for the log of {}: {error}", vm.name));
            }
        }
        Err(error @ CliError::Output(_)) => return Err(error),
        Err(error) => {
            context.output.error(&error);
            progress.is_done = true;
            return Ok((vm.id, progress, error.code().max(code::ERROR)));
        }
    }
    Ok((vm.id, progress, 0))
}
