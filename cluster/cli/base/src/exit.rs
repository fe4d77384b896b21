//! Whether a VM has ended, and with which exit code.

use blixard_api::vm::VmView;
use blixard_workflow::exit;
pub use blixard_workflow::exit::ended;

use crate::error::CliError;

/// The error for a failed VM.
pub fn failed(view: &VmView) -> CliError {
    exit::failed(view).into()
}

/// The exit code of a VM that has ended: that of its workload, as a shell would report it.
pub fn exit_code(view: &VmView) -> Result<u8, CliError> {
    exit::exit_code(view).map_err(|error| CliError::Own(Box::new(error.into())))
}
