//! The files of a series, and when it expires.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use blixard_api::state_backup::Period;
use serde::{Deserialize, Serialize};

use super::frames::{self, Frames};
use crate::AHEAD_MAX;
use crate::state::NodeId;
use crate::types::LogId;

/// Name of the folder with all series, in the node's folder.
pub const FOLDER: &str = "state-backups";
pub(super) const BASE: &str = "base";
pub(super) const LOG: &str = "log";
const HEAD: &str = "head";
/// For how long a series is kept after the next one has begun, in milliseconds.
pub(super) const KEPT_MS: u64 = 7 * 86_400_000;
/// Most bytes of all series. The newest one is kept in any case.
const BYTES_MAX: u64 = 2 << 30;
/// Most series.
const SERIES_MAX: usize = 200;

/// Describes a series. It is replaced after the log was flushed, so a crash cannot leave a torn entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Identifies the series among those of all nodes.
    pub id: String,
    /// The cluster, once other nodes can join it.
    pub cluster: Option<String>,
    /// The incarnation of the cluster.
    pub incarnation: u64,
    /// The voters at its end.
    pub voters: BTreeSet<NodeId>,
    /// From the time of the base to that of the newest entry, or of the next base if no gap lies between.
    pub period: Period,
    /// Size of the base.
    pub base_bytes: u64,
    /// Size of the entries after the base.
    pub log_bytes: u64,
    /// The newest entry in the base.
    pub(super) base: LogId,
    /// The newest entry in the series.
    pub(super) last: LogId,
    /// When that entry was proposed, unless the log had lost it. A node whose folder `raft` was put back can
    /// have another entry with the same id.
    pub(super) last_proposed_ms: Option<u64>,
}

impl Head {
    /// The newest revision of the state in the series.
    pub fn revision(&self) -> u64 {
        self.last.index
    }

    /// Whether the cluster was restored before this series.
    pub fn is_of_restored_state(&self) -> bool {
        self.base.index >= AHEAD_MAX
    }

    /// Whether the series is from the cluster that this node is in now. A node that was alone before it
    /// joined another cluster has a new number.
    pub fn belongs_to(&self, cluster: Option<&str>, is_founder: bool) -> bool {
        match (self.cluster.as_deref(), cluster) {
            (Some(its), Some(own)) => its == own,
            _ => is_founder,
        }
    }

    fn read(folder: &Path) -> anyhow::Result<Self> {
        let file = File::open(folder.join(HEAD)).with_context(|| format!("cannot open its file {HEAD:?}"))?;
        let content = Frames::new(&file, HEAD, file.metadata()?.len()).read()?;
        serde_json::from_slice(&content.unwrap_or_default())
            .with_context(|| format!("cannot read its file {HEAD:?}"))
    }

    pub(super) fn store(&self, folder: &Path) -> io::Result<()> {
        let mut frame = Vec::new();
        frames::write(&mut frame, &serde_json::to_vec(self)?)?;
        blixard_util::file::replace(&folder.join(HEAD), 0o600, &frame)
    }
}

/// Creates an empty file that only the node's user can read.
pub(super) fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// A series in a node's folder.
#[derive(Debug, Clone)]
pub struct Series {
    /// Newer series have higher numbers.
    pub number: u64,
    /// Its folder.
    pub path: PathBuf,
    /// Its head, or why that cannot be read.
    pub head: Result<Head, String>,
}

/// The series in a node's folder, the oldest first.
pub fn list(state: &Path) -> anyhow::Result<Vec<Series>> {
    let folder = state.join(FOLDER);
    let entries = match fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.with_context(|| format!("cannot list {}", folder.display()))?,
    };
    let series = entries.into_iter().filter_map(|entry| {
        let (number, path) = (entry.file_name().to_str()?.parse().ok()?, entry.path());
        let head = Head::read(&path).with_context(|| damaged(&path)).map_err(|error| format!("{error:#}"));
        Some(Series { number, path, head })
    });
    let mut series: Vec<Series> = series.collect();
    series.sort_by_key(|series| series.number);
    Ok(series)
}

pub(super) fn damaged(path: &Path) -> String {
    format!("the backup {} is damaged", path.display())
}

/// The oldest series of this list that must be removed.
pub(super) fn expired(all: &[Series], now_ms: u64) -> &[Series] {
    let (mut bytes, mut next_from_ms) = (0_u64, None::<u64>);
    let mut from_newest = all.iter().enumerate().rev().zip(1..);
    let first_expired = from_newest.find(|((_, series), count)| {
        let head = series.head.as_ref().ok();
        bytes = bytes.saturating_add(head.map_or(0, |head| head.base_bytes.saturating_add(head.log_bytes)));
        // An idle cluster adds no entry, so a series is current until the next one begins.
        let is_old = next_from_ms.is_some_and(|next_ms| now_ms.saturating_sub(next_ms) > KEPT_MS);
        next_from_ms = head.map(|head| head.period.from_ms).or(next_from_ms);
        *count > 1 && (is_old || bytes > BYTES_MAX || *count > SERIES_MAX)
    });
    first_expired.and_then(|((position, _), _)| all.get(..=position)).unwrap_or_default()
}
