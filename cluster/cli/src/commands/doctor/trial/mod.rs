//! `doctor --try`: runs real VMs through the node, as a user does. Each step has one finding.
//!
//! * `steps`: what is tried; `warm`: the warm start
//! * `guest`: the image, the VMs and the commands in them
//! * `name`: which objects belong to which trial; `removal`: removes them

mod guest;
mod name;
mod removal;
mod steps;
mod warm;

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Instant;

use blixard_api::server::Finding;
use blixard_doctor::{BAD, OK, WARNING, finding};
use tokio::sync::Mutex;

use crate::Context;
use crate::error::{CliError, code};
use crate::progress::Progress;
use crate::run::ONE_SIGNAL;
use crate::terminal::{ending, told_to_end};
use crate::units::show_short;

const READ_LOGS: &str = "read the services' logs; `sudo blixard doctor --report` includes them";
const TRY_AGAIN: &str = "the next `blixard doctor --try` removes what is left";

/// A trial that is under way.
struct Trial<'a> {
    context: &'a Context,
    /// The name of its image and its volume. The names of its VMs begin with it.
    name: String,
    progress: Progress,
    /// The current step, and when it began.
    step: Cell<(&'static str, Instant)>,
    findings: RefCell<Vec<Finding>>,
    /// Held during a request that creates something. If a signal cancelled that request, the node might
    /// create the object after the removal.
    creating: Mutex<()>,
}

/// Runs a trial. Returns its findings, and the exit code if a signal has ended it.
pub async fn run(context: &Context, folder: Option<&Path>) -> Result<(Vec<Finding>, Option<u8>), CliError> {
    let trial = Trial {
        context,
        name: name::new()?,
        progress: Progress::start(context.output, "trying VMs"),
        step: Cell::new(("node", Instant::now())),
        findings: RefCell::default(),
        creating: Mutex::default(),
    };
    let signal = Cell::new(None);
    match context.client.version().await {
        Ok(version) => {
            let second_signal = async {
                signal.set(Some(told_to_end(ending()).await));
                trial.progress.note("Removing what the trial has created; press Ctrl-C again to leave it.");
                tokio::time::sleep(ONE_SIGNAL).await;
                told_to_end(ending()).await;
            };
            tokio::select! {
                biased;
                () = second_signal => trial.note(WARNING, "interrupted", Some(TRY_AGAIN)),
                () = trial.try_and_remove(&version.node, folder) => {}
            }
        }
        Err(error) => trial.fail(BAD, &error.into()),
    }
    Ok((trial.findings.take(), signal.get()))
}

impl Trial<'_> {
    async fn try_and_remove(&self, node: &str, folder: Option<&Path>) {
        let interrupted = async {
            told_to_end(ending()).await;
            drop(self.creating.lock().await);
        };
        tokio::select! {
            biased;
            () = interrupted => self.note(WARNING, "interrupted", None),
            result = steps::all(self, node, folder) => result.unwrap_or_else(|error| self.fail(BAD, &error)),
        }
        self.begin("removal");
        match removal::remove(self.context, &|name, _| name == self.name).await {
            Ok(_) => self.pass("no VM, volume or image of the trial is left"),
            Err(error) => self.note(BAD, &cause(&error), Some(TRY_AGAIN)),
        }
    }

    /// Sends a request that creates something.
    async fn create<T>(&self, request: impl Future<Output = T>) -> T {
        let _held = self.creating.lock().await;
        request.await
    }

    fn begin(&self, step: &'static str) {
        self.progress.step(step);
        self.step.set((step, Instant::now()));
    }

    fn note(&self, state: &str, found: &str, fix: Option<&str>) {
        self.findings.borrow_mut().push(finding(&format!("try {}", self.step.get().0), state, found, fix));
    }

    fn pass(&self, found: &str) {
        self.note(OK, &format!("{found} ({})", show_short(self.step.get().1.elapsed())), None);
    }

    fn fail(&self, state: &str, error: &CliError) {
        // The objects of the trial are gone when the user reads the advice.
        let fix = error.suggestion().filter(|fix| !fix.contains(&self.name));
        self.note(state, &cause(error), Some(fix.as_deref().unwrap_or(READ_LOGS)));
    }
}

/// An error with its details, on one line.
fn cause(error: &CliError) -> String {
    let error = error.to_api();
    let details = error.details.iter().map(|detail| detail.message.as_str());
    let mut parts: Vec<&str> = error.message.lines().map(str::trim).collect();
    parts.extend(details.filter(|detail| !error.message.contains(detail)));
    parts.join("; ")
}

fn failure(message: String) -> CliError {
    CliError::Vm { message, suggestion: READ_LOGS.into(), code: code::ERROR }
}
