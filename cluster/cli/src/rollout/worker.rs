//! What all steps of a rollout share.

use std::time::Duration;

use crate::application::wanted::Wanted;
use crate::output::printable;
use crate::remote::context::Context;

/// Longest time that a VM may take to vanish, or to stop after its grace time.
pub const END_TIME: Duration = Duration::from_secs(60);

/// Carries out plans.
pub struct Worker<'a> {
    /// Client and output.
    pub context: &'a Context,
    /// The file.
    pub wanted: &'a Wanted,
    /// Longest time to wait for a VM. Absent: as long as it makes progress.
    pub timeout: Option<Duration>,
}

/// Prints a note, unless the output is quiet.
pub fn note(context: &Context, text: &str) {
    if !context.output.quiet {
        context.output.note(&printable(text));
    }
}
