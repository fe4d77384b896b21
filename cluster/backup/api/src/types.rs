//! Arguments and results of calls.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// Where repositories are stored. `Debug` leaves out the secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The folder or the bucket.
    pub place: Place,
    /// The password of all its repositories. It must be random, with at least 128 bits.
    pub key: String,
    /// Nothing is written or deleted there, not even a lock.
    #[serde(default)]
    pub read_only: bool,
}

/// A folder or a bucket. `Debug` leaves out the secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// A folder of this host.
    Folder {
        /// Its absolute path.
        path: PathBuf,
    },
    /// A bucket of an S3 server.
    Bucket {
        /// The server, such as `https://s3.eu-west-1.amazonaws.com`.
        endpoint: String,
        /// The name of the bucket.
        name: String,
        /// A path in the bucket, or nothing.
        prefix: String,
        /// The region, for signatures.
        region: String,
        /// The id of the access key.
        access_key: String,
        /// Its secret.
        secret_key: String,
        /// Certificate authorities that are trusted besides those of the host.
        ca_pem: Option<String>,
    },
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("place", &self.place).finish_non_exhaustive()
    }
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder { path } => path.fmt(f),
            Self::Bucket { endpoint, name, prefix, .. } => write!(f, "{endpoint}/{name}/{prefix}"),
        }
    }
}

/// A disk or another file to back up. Its content must not change meanwhile, unless it has `modified`.
#[derive(Debug)]
pub struct NewDisk {
    /// Its name in the snapshot: letters, digits and `_.@-`, with a letter or a digit first.
    pub name: String,
    /// A file or a block device. The program moves its offset.
    pub file: OwnedFd,
    /// The numbers of the segments of 4 MiB that may differ from the base. Then no other segment is read.
    pub changed: Option<BTreeSet<u64>>,
    /// The modification time that the file must have after each read.
    pub modified: Option<SystemTime>,
}

/// What to back up.
#[derive(Debug)]
pub struct NewSnapshot {
    /// The time of its data, in milliseconds since 1970.
    pub time_ms: u64,
    /// What it is a backup of. restic shows this as the host.
    pub subject: String,
    /// Words by which it is found in a list.
    pub tags: BTreeSet<String>,
    /// What the caller needs to use the disks again, at most 64 MiB.
    pub description: Vec<u8>,
    /// The disks.
    pub disks: Vec<NewDisk>,
    /// The id of the snapshot to which [`NewDisk::changed`] refers.
    pub base: Option<String>,
}

/// A complete snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// Its id in restic.
    pub id: String,
    /// How many bytes it has added to the repository.
    pub added_bytes: u64,
    /// How many bytes were read from the disks.
    pub read_bytes: u64,
}

/// A snapshot in a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its id in restic.
    pub id: String,
    /// The time of its data. `None` if the snapshot is damaged.
    pub time_ms: Option<u64>,
    /// What it is a backup of.
    pub subject: String,
    /// The tags that it was saved with.
    pub tags: BTreeSet<String>,
}

/// What a snapshot contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    /// The description that it was saved with.
    pub description: Vec<u8>,
    /// The names of its disks, in alphabetical order.
    pub disks: Vec<String>,
}

/// What cannot be read of a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// The name of the disk. It is empty if the snapshot or its description cannot be read.
    pub disk: String,
    /// How many bytes are lost. In a result of `verify`, 0 means that the amount is unknown.
    pub lost_bytes: u64,
    /// The first 100 ranges of lost bytes.
    pub lost: Vec<Range<u64>>,
}

/// What an upkeep has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upkeep {
    /// Whether unused data was deleted.
    pub pruned: bool,
    /// How many files were missing or had changed. They are no longer used.
    pub damaged_files: u64,
}

/// How far calls have come. It adds up over all calls that get it. Clones share their numbers.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<[AtomicU64; 2]>);

impl Progress {
    /// The bytes that are done, and all that are known so far.
    pub fn get(&self) -> (u64, u64) {
        let [done, total] = &*self.0;
        (done.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }

    pub(crate) fn add(&self, more_done: u64, more_total: u64) {
        let [done, total] = &*self.0;
        total.fetch_add(more_total, Ordering::Relaxed);
        done.fetch_add(more_done, Ordering::Relaxed);
    }
}
