//! Start and exit of a daemon's process.

use std::fmt::Display;
use std::process::ExitCode;

use crate::{Loaded, Problems, Program, log, runs};

impl Program {
    /// The `main` function of a daemon. It prints the problems of wrong settings, or with `only_check` that
    /// there are none. Otherwise it counts the start, starts the log, calls `run`, and logs its error.
    pub fn main<C, E: Display>(
        &self,
        settings: Result<C, Problems>,
        only_check: bool,
        loaded: fn(&C) -> &Loaded,
        run: impl FnOnce(C) -> Result<(), E>,
    ) -> ExitCode {
        // Wrong settings also make a daemon restart in a loop.
        if !only_check {
            runs::count();
        }
        match settings {
            Ok(config) if only_check => loaded(&config).confirm(),
            Ok(config) => {
                loaded(&config).start_log();
                log::conclude(run(config))
            }
            Err(problems) => {
                problems.print(self);
                ExitCode::FAILURE
            }
        }
    }
}

/// How many threads the async runtime of a daemon has. Each keeps a stack and free memory of its own, so with
/// one for each of hundreds of processors, a burst of requests could reach the memory limit of the unit.
pub fn worker_threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).min(16)
}

/// Tells the service manager that this program serves requests.
pub fn notify_ready() {
    // Not an error: there may be no service manager.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::debug!("cannot notify the service manager: {error}");
    }
}
