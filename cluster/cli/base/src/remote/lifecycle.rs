//! Works on several VMs at once, and waits for their starts.

use std::future::Future;
use std::time::Duration;

use blixard_api::vm::VmView;
use blixard_workflow::wait::{Observer, VmRef, check_not_cancelled};
use futures::StreamExt;

use super::context::{Context, REQUESTS_AT_ONCE};
use crate::error::{CliError, code};
use crate::options::wait::StartWait;
use crate::output::progress::Progress;
use crate::output::results::{lines, report_errors};
use crate::output::{Output, printable};

/// A shutdown that takes longer could be mistaken for a start that makes no progress.
pub const LONG_GRACE: Duration = Duration::from_secs(30);
/// Longest wait of `stop` for an automatic removal. A hook or an attached client can delay that for longer.
pub const AUTO_REMOVE_TIME: Duration = Duration::from_secs(20);

/// Waits until a stopped VM with `--rm` is gone, so that the next command can use its name and its ports.
pub async fn await_auto_removal(context: &Context, view: &VmView, time: Duration) {
    let is_soon = view.spec.auto_remove.is_some_and(|after| Duration::from_millis(after.delay_ms) < time);
    let goes = is_soon && view.start > 0 && !view.rescue;
    if goes && context.vm(&view.id.to_string()).wait_gone(time).await.is_err() {
        context.output.note(&format!("{0} has stopped, but is not removed yet: blixard rm {0}", view.name));
    }
}

/// Waits for a requested start, if `wait` asks for that. Shows no progress line.
pub async fn started(
    context: &Context,
    vm: VmRef<'_>,
    wait: StartWait,
    timeout: Option<Duration>,
) -> Result<(), CliError> {
    if wait == StartWait::Ready {
        check_not_cancelled(&vm.wait_started(None, timeout, &Notes(context.output)).await?)?;
    }
    Ok(())
}

/// Says why a VM waits, and shows no steps.
struct Notes(Output);

impl Observer for Notes {
    fn note(&self, text: &str) {
        self.0.note(&printable(text));
    }
}

/// Runs `work` for each VM and prints its line or its error. Returns the exit code of the first error.
pub async fn each<'a, W>(
    context: &'a Context,
    what: &str,
    names: &'a [String],
    work: impl Fn(VmRef<'a>) -> W,
) -> Result<u8, CliError>
where
    W: Future<Output = Result<Option<String>, CliError>>,
{
    let vms = names.iter().map(|name| context.vm(name));
    let all = futures::stream::iter(vms.map(work)).buffered(REQUESTS_AT_ONCE).collect();
    report(context, what, names, all).await
}

/// Like [`each`], for a request whose effect takes time. It prints the names.
pub async fn each_awaited(
    context: &Context,
    what: &str,
    names: &[String],
    ask: impl AsyncFn(VmRef<'_>) -> Result<VmView, CliError>,
    wait: impl AsyncFn(VmRef<'_>, &VmView) -> Result<(), CliError>,
) -> Result<u8, CliError> {
    let results = async {
        let (ask, wait) = (async |name: &String| ask(context.vm(name)).await, &wait);
        let wait = async |name: &String, view: &VmView| wait(context.vm(name), view).await;
        ask_then_wait(names, ask, wait).await.into_iter().map(|name| name.map(Some)).collect()
    };
    report(context, what, names, results).await
}

/// Sends the requests for all VMs without waiting for the effect of any, so that their guests shut down or
/// start at the same time. Returns the name of each VM, or its error.
pub async fn ask_then_wait<T>(
    vms: &[T],
    ask: impl AsyncFn(&T) -> Result<VmView, CliError>,
    wait: impl AsyncFn(&T, &VmView) -> Result<(), CliError>,
) -> Vec<Result<String, CliError>> {
    let ((sender, answers), ask, wait) = (futures::channel::mpsc::unbounded(), &ask, &wait);
    let asks = futures::stream::iter(vms).map(|vm| async move { Ok((vm, ask(vm).await)) });
    let waits = answers.map(|(vm, answer): (&T, Result<VmView, CliError>)| async move {
        let view = answer?;
        match wait(vm, &view).await {
            // It has ended while this command waited for others.
            Err(error) if error.code() == code::NOT_FOUND && view.spec.auto_remove.is_some() => Ok(view.name),
            other => other.map(|()| view.name),
        }
    });
    let asked = asks.buffered(REQUESTS_AT_ONCE).forward(sender);
    futures::join!(asked, waits.buffered(REQUESTS_AT_ONCE).collect()).1
}

async fn report(
    context: &Context,
    what: &str,
    names: &[String],
    results: impl Future<Output = Vec<Result<Option<String>, CliError>>>,
) -> Result<u8, CliError> {
    let label = match names {
        [one] => format!("{what} {one}"),
        many => format!("{what} {} VMs", many.len()),
    };
    let progress = Progress::start(context.output, &label);
    let results = results.await;
    drop(progress);
    let (printed, code) = report_errors(context.output, results);
    lines(context.output, &printed.into_iter().flatten().collect::<Vec<_>>())?;
    Ok(code)
}
