//! The init with which guests boot. The agent copies it once, together with the VMM. So a package that
//! replaces both files changes neither until the agent is restarted.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use blixard_agent_api::Digest;
use sha2::{Digest as _, Sha256};

use crate::durable;
use crate::jail::{self, JailError};

/// What the operator can do if it cannot be loaded.
pub const FIX: &str =
    "install blixard-init beside blixard-agent, or name it with --init, and restart the agent";
/// Largest program in bytes.
const BYTES_MAX: usize = 64 << 20;

/// Why there is no init for guests.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The file is missing, empty, too large or unreadable.
    #[error("cannot read {0}, the init of guests")]
    Read(PathBuf, #[source] io::Error),
    /// It cannot be copied.
    #[error(transparent)]
    Copy(#[from] JailError),
}

/// A sealed copy of the program, which all VMMs share and none can change.
#[derive(Debug)]
pub struct GuestInit {
    file: OwnedFd,
    /// SHA-256 of the program.
    pub digest: Digest,
}

impl GuestInit {
    /// Copies the program at `path`.
    ///
    /// # Errors
    /// See [`InitError`].
    pub fn load(path: &Path) -> Result<Self, InitError> {
        let program = read(path).map_err(|source| InitError::Read(path.into(), source))?;
        let digest = Digest::from_bytes(Sha256::digest(&program).into());
        Ok(Self { file: jail::sealed("blixard-init", &program)?, digest })
    }

    /// A descriptor for one VMM.
    ///
    /// # Errors
    /// The agent has too many open files.
    pub fn open(&self) -> io::Result<OwnedFd> {
        self.file.try_clone()
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe would wait for a writer.
    let metadata = path.metadata()?;
    if !metadata.is_file() || metadata.len() == 0 {
        return Err(io::Error::other("it is empty or not a regular file"));
    }
    durable::read_bounded(path, BYTES_MAX)?.ok_or_else(|| io::ErrorKind::NotFound.into())
}
