//! The node and the project of a command, and what all its requests share.

use blixard_api::vm::{ReasonCode, VmView};
use blixard_api::{Client, ProjectName, VolumeId, client};
pub use blixard_workflow::REQUESTS_AT_ONCE;
use blixard_workflow::wait::VmRef;

use crate::error::CliError;
use crate::output::{Output, printable};
use crate::units::now_ms;

/// What every command needs.
#[derive(Clone)]
pub struct Context {
    /// The node that gets the requests.
    pub client: Client,
    /// The project in which names are looked up.
    pub project: ProjectName,
    /// Where results are printed, and in which format.
    pub output: Output,
}

impl Context {
    /// Prints a note, unless the output is quiet.
    pub fn note(&self, text: &str) {
        if !self.output.quiet {
            self.output.note(&printable(text));
        }
    }

    /// Explains the exit code of a VM that ran out of memory.
    pub fn note_lack_of_memory(&self, vm: &VmView) {
        if let Some(reason) = vm.reason.as_ref().filter(|_| vm.has_reason(ReasonCode::OutOfMemory)) {
            self.note(&format!("{}: {reason}", vm.name));
        }
    }

    /// The VM with this name or id in the current project.
    pub fn vm<'a>(&'a self, name: &'a str) -> VmRef<'a> {
        VmRef { client: &self.client, project: &self.project, name }
    }
}

/// An id for a new volume or snapshot.
pub fn new_id() -> Result<VolumeId, CliError> {
    Ok(VolumeId::from_parts(now_ms(), client::random()?))
}
