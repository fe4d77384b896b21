//! Offers: a user of the host lets the VMs of a project use a folder or file, with that user's rights.
//!
//! The user's own process calls the agent, at a socket that the node may not use, and the kernel names the
//! caller. A plan has only the id of an offer ([`SharePlan`](crate::plan::SharePlan)), so no request to the
//! cluster can name a path of the host.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError};
use blixard_project::ProjectName;
use blixard_util::hex;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Name of the socket in the agent's run folder.
pub const SOCKET: &str = "folders.sock";
const ID_PREFIX: &str = "folder-";
/// Longest time for a call. The agent tries to serve the folder before it replies.
const CALL_TIME_MAX: Duration = Duration::from_secs(90);

/// The only request. Its message carries a descriptor of the path, which shows that caller and agent mean
/// the same file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The project whose VMs may use it.
    pub project: ProjectName,
    /// Absolute path of a folder or a regular file, without links.
    pub path: String,
    /// No guest can write to it.
    #[serde(default)]
    pub read_only: bool,
}

/// An offer that the agent has recorded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered {
    /// See [`Offer::id`].
    pub id: String,
    /// The caller, as the host knows it.
    pub user: u32,
}

/// The reply. An error is a sentence for the user.
pub type OfferReply = Result<Offered, String>;

/// Why nothing was offered.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    /// The caller cannot reach the path.
    #[error("cannot open it")]
    Open(#[source] io::Error),
    /// The agent does not run, or the caller may not use its socket.
    #[error("the agent cannot be reached")]
    Unreachable(#[source] IpcError),
    /// The agent has refused, for this reason.
    #[error("{0}")]
    Refused(String),
}

/// Whether a text has the form of an [id](Offer::id).
pub fn is_id(text: &str) -> bool {
    text.strip_prefix(ID_PREFIX).and_then(hex::parse::<16>).is_some()
}

impl Offer {
    /// Its id if this user makes it, in the form of a share's name. It is no secret: a plan must also name
    /// the user, whom the node has checked.
    pub fn id(&self, user: u32) -> String {
        let Self { project, path, read_only } = self;
        let digest = Sha256::digest(format!("{user} {read_only} {} {project}{path}", project.len()));
        format!("{ID_PREFIX}{}", hex::of(digest.get(..16).unwrap_or_default()))
    }

    /// Sends it to the agent that listens at `socket`. The call blocks.
    ///
    /// # Errors
    /// See [`OfferError`].
    pub fn send(&self, socket: &Path) -> Result<Offered, OfferError> {
        let place = open(self.path.as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
            .map_err(|errno| OfferError::Open(errno.into()))?;
        let call = |agent: Connection| agent.call(self, &[place.as_fd()], Instant::now() + CALL_TIME_MAX);
        let (reply, _): (OfferReply, _) =
            Connection::connect(socket).and_then(call).map_err(OfferError::Unreachable)?;
        reply.map_err(OfferError::Refused)
    }
}
