//! The current step of a trial, and its findings.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use blixard_api::server::Finding;
use blixard_doctor::{OK, finding};
use tokio::sync::Mutex;

use super::verdict::{Measured, worst};
use crate::error::{CliError, code};
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::units::show_short;

pub const READ_LOGS: &str = "read the services' logs; `sudo blixard doctor --report` includes them";
/// The state of a step of `--long` that this cluster cannot take.
pub const SKIPPED: &str = "skipped";

/// A step that has ended.
pub struct Ended {
    pub name: &'static str,
    pub state: &'static str,
    pub found: String,
    pub fix: Option<String>,
    pub took: Duration,
    pub measured: Measured,
    /// A hook or a policy has refused a request.
    pub is_denial: bool,
}

/// A trial that has ended.
#[derive(Default)]
pub struct Outcome {
    pub steps: Vec<Ended>,
    /// See [`Trial::names`].
    pub names: Vec<String>,
    /// The exit code, if a signal has ended it.
    pub signal: Option<u8>,
}

impl Outcome {
    pub fn findings(&self) -> impl Iterator<Item = Finding> {
        self.steps
            .iter()
            .map(|it| finding(&format!("try {}", it.name), it.state, &it.found, it.fix.as_deref()))
    }
}

/// A trial that is under way.
pub struct Trial<'a> {
    /// Keeps its disks local, because it tests this host and forks a VM.
    pub storage: Option<String>,
    pub context: &'a Context,
    pub is_long: bool,
    /// Names of hosts and of the project, which the report of `--long` must not have.
    pub names: RefCell<Vec<String>>,
    /// The name of its image and its volume. The names of its VMs begin with it.
    pub name: String,
    pub progress: Progress,
    /// The current step, and when it began.
    pub step: Cell<(&'static str, Instant)>,
    pub steps: RefCell<Vec<Ended>>,
    /// Held during a request that creates something. If a signal cancelled that request, the node might
    /// create the object after the removal.
    pub creating: Mutex<()>,
}

impl Trial<'_> {
    /// Sends a request that creates something.
    pub async fn create<T>(&self, request: impl Future<Output = T>) -> T {
        let _held = self.creating.lock().await;
        request.await
    }

    pub fn begin(&self, step: &'static str) {
        self.progress.step(step);
        self.step.set((step, Instant::now()));
    }

    fn ended(&self, state: &'static str, found: &str, fix: Option<&str>) -> Ended {
        let ((name, begin), found, fix) = (self.step.get(), found.to_owned(), fix.map(str::to_owned));
        let (took, measured) = (begin.elapsed(), Measured::default());
        Ended { name, state, found, fix, took, measured, is_denial: false }
    }

    /// A long trial shows each step at once, and with the whole text that its report leaves out.
    fn add(&self, step: Ended) {
        if self.is_long && !self.context.output.quiet {
            let fix = step.fix.as_ref().map(|fix| format!("; what to do: {fix}")).unwrap_or_default();
            self.progress.note(&format!("{}: {}: {}{fix}", step.name, step.state, step.found));
        }
        self.steps.borrow_mut().push(step);
    }

    pub fn note(&self, state: &'static str, found: &str, fix: Option<&str>) {
        self.add(self.ended(state, found, fix));
    }

    /// Ends a step with the witness.
    pub fn judge(&self, measured: Measured) {
        let step = self.ended(worst(measured.checks.iter().map(|check| check.state)), &measured.text(), None);
        self.add(Ended { measured, ..step });
    }

    pub fn pass(&self, found: &str) {
        self.note(OK, &format!("{found} ({})", show_short(self.step.get().1.elapsed())), None);
    }

    pub fn fail(&self, state: &'static str, error: &CliError) {
        // The objects of the trial are gone when the user reads the advice.
        let fix = error.suggestion().filter(|fix| !fix.contains(&self.name));
        let step = self.ended(state, &cause(error), Some(fix.as_deref().unwrap_or(READ_LOGS)));
        self.add(Ended { is_denial: error.code() == code::DENIED, ..step });
    }
}

/// An error with its details, on one line.
pub fn cause(error: &CliError) -> String {
    let error = error.to_api();
    let details = error.details.iter().map(|detail| detail.message.as_str());
    let mut parts: Vec<&str> = error.message.lines().map(str::trim).collect();
    parts.extend(details.filter(|detail| !error.message.contains(detail)));
    parts.join("; ")
}

pub fn failure(message: String) -> CliError {
    CliError::Vm { message, suggestion: READ_LOGS.into(), code: code::ERROR }
}
