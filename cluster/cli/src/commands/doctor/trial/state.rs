//! The current step of a trial, and its findings.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use blixard_api::server::Finding;
use blixard_doctor::{OK, finding};
use tokio::sync::Mutex;

use crate::error::{CliError, code};
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::units::show_short;

pub const READ_LOGS: &str = "read the services' logs; `sudo blixard doctor --report` includes them";

/// A trial that is under way.
pub struct Trial<'a> {
    /// Keeps its disks local, because it tests this host and forks a VM.
    pub storage: Option<String>,
    pub context: &'a Context,
    /// The name of its image and its volume. The names of its VMs begin with it.
    pub name: String,
    pub progress: Progress,
    /// The current step, and when it began.
    pub step: Cell<(&'static str, Instant)>,
    pub findings: RefCell<Vec<Finding>>,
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

    pub fn note(&self, state: &str, found: &str, fix: Option<&str>) {
        self.findings.borrow_mut().push(finding(&format!("try {}", self.step.get().0), state, found, fix));
    }

    pub fn pass(&self, found: &str) {
        self.note(OK, &format!("{found} ({})", show_short(self.step.get().1.elapsed())), None);
    }

    pub fn fail(&self, state: &str, error: &CliError) {
        // The objects of the trial are gone when the user reads the advice.
        let fix = error.suggestion().filter(|fix| !fix.contains(&self.name));
        self.note(state, &cause(error), Some(fix.as_deref().unwrap_or(READ_LOGS)));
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
