//! The client for operations on the files and ports of a guest. Each operation uses one exec stream, over
//! which it runs init's own program. So the image needs no programs, and the guest no network.
//!
//! A guest may send anything. The client limits the size of each answer, and the length of each list.
#![forbid(unsafe_code)]

mod guest;
mod streams;
#[cfg(test)]
mod tests;
mod wire;

use blixard_api::client::exec::ReceiveError;
pub use blixard_copy::operation::{
    Attributes, Change, ChangeKind, Entry, Failure, FailureKind, Kind, Link, Watch,
};
pub use guest::Guest;
pub use streams::{Changes, Connection, Download, List, Upload};

/// An operation that did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The guest reports a failure.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// Init does not know the operation.
    #[error("the VM needs a restart to do this, because it runs with an older init")]
    OlderInit,
    /// The user or its group does not exist.
    #[error("{0}")]
    NoUser(String),
    /// The working directory cannot be used.
    #[error("{0}")]
    NotStarted(String),
    /// Init runs too many commands, or the VM is stopping.
    #[error("the VM refused: {0}")]
    Refused(String),
    /// The exec stream ended early.
    #[error("the connection to the VM ended before the operation did")]
    Lost(#[source] std::io::Error),
    /// The program in the guest ended without an answer.
    #[error("the operation was ended in the guest with code {0}")]
    Ended(u8),
    /// The guest violates the protocol.
    #[error("the guest sent an invalid answer")]
    Invalid,
}

impl From<ReceiveError> for Error {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Lost(error) => Self::Lost(error),
            ReceiveError::Invalid(_) => Self::Invalid,
        }
    }
}

impl Error {
    /// The cause that the guest reports, if there is one.
    pub fn kind(&self) -> Option<FailureKind> {
        match self {
            Self::Failed(failure) => Some(failure.kind),
            _ => None,
        }
    }
}
