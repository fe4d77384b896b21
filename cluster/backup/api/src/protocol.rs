//! The messages between the node and the program. They pass through the program's standard input, a socket.
//!
//! The node sends a [`Request`], and then one message for each descriptor. The program answers with
//! [`Event`]s. The two differ in version during an upgrade, so a new field needs a default. A change of
//! meaning needs a new [`Operation`], which an older program refuses.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::time::SystemTime;

use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use crate::{Error, Target};

/// Largest description of a snapshot.
pub const DESCRIPTION_BYTES_MAX: usize = 64 << 20;

/// One call.
#[derive(Clone, Serialize, Deserialize)]
pub struct Request {
    /// Where the repositories are.
    pub target: Target,
    /// The path of a repository in the target. Empty if the operation needs none.
    pub repository: String,
    /// What to do.
    pub operation: Operation,
    /// How many messages with a descriptor follow.
    pub descriptors: usize,
}

/// The methods of [`Worker`](crate::Worker), which explain the fields.
#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "snake_case")]
#[expect(missing_docs, reason = "the methods of `Worker` describe them")]
pub enum Operation {
    Prepare,
    Repositories,
    /// The first descriptor has the description, and the others are the disks.
    Save {
        time_ms: u64,
        subject: String,
        tags: BTreeSet<String>,
        disks: Vec<(String, Option<BTreeSet<u64>>, Option<SystemTime>)>,
        base: Option<String>,
    },
    /// Locks the repository. The program then stays, and serves requests to save in it. It ends after one
    /// that fails, or when the node closes the connection.
    Series,
    List,
    /// Each item has the names of the disks, and a descriptor with the description.
    Describe {
        ids: Vec<String>,
    },
    Restore {
        id: String,
        disk: String,
    },
    Salvage {
        id: String,
        disk: String,
    },
    Serve {
        id: String,
        disk: String,
    },
    Verify {
        ids: Vec<String>,
    },
    Remove {
        ids: Vec<String>,
    },
    Upkeep {
        prune: bool,
        share: u32,
        shares: u32,
    },
    /// Deletes the locks of processes of this host that have ended.
    Unlock,
    /// An operation of a newer version.
    #[serde(other)]
    Unknown,
}

/// What the program reports. A list is sent item by item, so that its length has no limit.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event<T> {
    /// The bytes that are done, and all bytes. It is sent regularly, also if they have not changed.
    Progress(u64, u64),
    /// The result, or a part of it.
    Item(T),
    /// The result is complete.
    Done,
    /// The operation has failed.
    Failed(Error),
}

/// Returns a file in memory with these bytes, which may be too many for a message.
pub fn attach(bytes: &[u8]) -> io::Result<OwnedFd> {
    let mut file = File::from(memfd_create("description", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file.into())
}

/// Reads a file from [`attach`].
pub fn detach(file: OwnedFd) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::from(file).read_to_end(&mut bytes)?;
    Ok(bytes)
}
