//! `blixard-node`: reads its settings, runs the node, reloads on SIGHUP, and ends on SIGTERM or SIGINT.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use blixard_daemon::{log, notify_ready};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::node;
use crate::node::config::{Config, Options, PROGRAM};

/// How long the process waits at its end for threads that wait for the agent. Their results are
/// no longer needed.
const END_TIME_MAX: Duration = Duration::from_millis(200);

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    let options = PROGRAM.options::<Options, Options>(|rest| rest.complete().err());
    let only_check = options.check_config;
    PROGRAM.main(options.complete(), only_check, |config| &config.loaded, run)
}

fn run(config: Config) -> anyhow::Result<()> {
    log::detach();
    // Otherwise most memory would be returned only after four times MIMALLOC_PURGE_DELAY.
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_mult, 1);
    let threads = blixard_daemon::worker_threads();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let result = runtime.block_on(async {
        let stop = CancellationToken::new();
        let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot handle SIGINT")?;
        let asked = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            tracing::info!("stopping");
            asked.cancel();
        });
        let mut hangup = signal(SignalKind::hangup()).context("cannot handle SIGHUP")?;
        let running = config.clone();
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                let running = running.clone();
                // The result is in the log.
                drop(tokio::task::spawn_blocking(move || running.reload()).await);
            }
        });
        let what = if config.restore.restore { "nothing was restored" } else { "blixard-node cannot run" };
        node::run(config, stop, notify_ready).await.context(what)
    });
    runtime.shutdown_timeout(END_TIME_MAX);
    result
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_reference_lists_the_settings() {
        let (options, described) = (Options::command(), node::reference::described());
        let outdated = blixard_daemon::reference::compare_with::<Options>(&PROGRAM, &options, &described);
        assert_eq!(outdated.unwrap(), None);
    }
}
