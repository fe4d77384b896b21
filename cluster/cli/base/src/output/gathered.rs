//! Collects what a list command would print, so that the lists of several clusters become one.

use std::cell::RefCell;

use serde_json::Value;

tokio::task_local! {
    static GATHERED: RefCell<Listing>;
}

/// The output of a list command, in the form that its format needs.
#[derive(Default)]
pub struct Listing {
    /// For JSON and YAML.
    pub values: Vec<Value>,
    /// For `-o name` and `--quiet`.
    pub names: Vec<String>,
    /// For the others.
    pub table: String,
    /// Lines for standard error.
    pub notes: Vec<String>,
}

/// Runs a list command, and returns its output instead of printing it.
pub async fn gather<T>(command: impl Future<Output = T>) -> (T, Listing) {
    GATHERED.scope(RefCell::default(), async { (command.await, GATHERED.with(RefCell::take)) }).await
}

/// Whether the caller runs inside [`gather`].
pub fn is_on() -> bool {
    GATHERED.try_with(|_| ()).is_ok()
}

/// Adds to the output of the command that runs inside [`gather`].
pub fn add(change: impl FnOnce(&mut Listing)) {
    // Callers have asked `is_on`.
    let _ = GATHERED.try_with(|listing| change(&mut listing.borrow_mut()));
}
