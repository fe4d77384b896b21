//! This node's copy of the audit log. The state produces the lines; this module keeps them in files.
//!
//! Lines are flushed before the state that contains their hash. So after a crash the files have all lines up
//! to the stored state, and the later ones are produced again. A node that gets a snapshot in place of log
//! entries has a [`Gap`], which it fills from other nodes.

mod segment;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use blixard_agent_api::reserve;
use blixard_api::audit::{Entry, Head};
use blixard_util::locks::ignore_poison;

use self::segment::{SEGMENT_BYTES, Segment};
use crate::settings::Retention;
pub use crate::state::Line;

/// Name of the folder, beside log and state.
pub const FOLDER: &str = "audit";
/// Most lines that wait in memory while the files cannot be written.
const WAITING_MAX: usize = 65_536;
/// Most lines that one node sends another at once.
const PART_MAX: usize = 4096;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn oldest_ms(retention: Retention, now_ms: u64) -> u64 {
    now_ms.saturating_sub(u64::from(retention.audit_days) * DAY_MS)
}

fn bytes_max(retention: Retention) -> u64 {
    u64::from(retention.audit_mib) << 20
}

/// Lines that this node lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// Number of the first one.
    pub first: u64,
    /// Number and hash of the last one, which this node knows from the line after it or from its state.
    pub last: Head,
}

/// What is wrong with the files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trouble {
    /// Why the last write failed.
    pub error: Option<String>,
    /// Their size, if it had reached the limit of a strict retention when they were last trimmed.
    full_bytes: Option<u64>,
}

impl Trouble {
    /// Whether the files are at their limit, and this retention forbids making room.
    pub fn is_full(&self, retention: Retention) -> bool {
        retention.is_strict() && self.full_bytes.is_some_and(|bytes| bytes >= bytes_max(retention))
    }
}

/// The lines that this node has. Only [`Self::add`] and [`Self::trouble`] do not block.
#[derive(Debug, Default)]
pub struct AuditLog {
    /// Without a folder no line is kept.
    folder: Option<PathBuf>,
    waiting: Mutex<VecDeque<Line>>,
    /// In order of their lines. Locked before `waiting`.
    segments: Mutex<Vec<Segment>>,
    trouble: Mutex<Trouble>,
    /// Whether `trouble` has anything, so that requests need no lock.
    has_trouble: AtomicBool,
}

impl AuditLog {
    /// Opens the files in a folder, which is created with the first line. Lines after `head` are removed.
    ///
    /// # Errors
    /// The folder or one of its files cannot be read.
    pub fn open(folder: Option<PathBuf>, head: u64) -> io::Result<Self> {
        let segments = folder.as_deref().map(|folder| segment::all(folder, head)).transpose()?;
        Ok(Self { folder, segments: Mutex::new(segments.unwrap_or_default()), ..Self::default() })
    }

    /// What is wrong with the files, if anything.
    pub fn trouble(&self) -> Option<Trouble> {
        self.has_trouble.load(Ordering::Relaxed).then(|| ignore_poison(self.trouble.lock()).clone())
    }

    fn note(&self, change: impl FnOnce(&mut Trouble)) {
        let mut trouble = ignore_poison(self.trouble.lock());
        change(&mut trouble);
        self.has_trouble.store(*trouble != Trouble::default(), Ordering::Relaxed);
    }

    /// Takes the next lines.
    pub fn add(&self, lines: impl IntoIterator<Item = Line>) {
        let mut lines = lines.into_iter().peekable();
        if lines.peek().is_none() || self.folder.is_none() {
            return;
        }
        let mut waiting = ignore_poison(self.waiting.lock());
        waiting.extend(lines);
        let excess = waiting.len().saturating_sub(WAITING_MAX);
        waiting.drain(..excess);
    }

    /// Writes and flushes the lines that wait. If that fails, they go on waiting: the cluster must not stop
    /// for it, and other nodes have the lines too.
    pub fn flush(&self) {
        if let Err(error) = self.flushed() {
            tracing::error!(%error, "cannot write the audit log");
        }
    }

    fn flushed(&self) -> io::Result<(&Path, MutexGuard<'_, Vec<Segment>>)> {
        let mut segments = ignore_poison(self.segments.lock());
        let Some(folder) = &self.folder else { return Ok((Path::new(""), segments)) };
        let mut lines = std::mem::take(&mut *ignore_poison(self.waiting.lock()));
        while !lines.is_empty() {
            // With a strict retention, a node that cannot write its lines would refuse removals.
            let append = || segment::append(folder, &mut segments, lines.make_contiguous());
            match reserve::write_from_surplus(folder, append) {
                Ok(count) => drop(lines.drain(..count)),
                Err(error) => {
                    self.note(|trouble| trouble.error = Some(error.to_string()));
                    let mut waiting = ignore_poison(self.waiting.lock());
                    lines.append(&mut waiting);
                    *waiting = lines;
                    return Err(error);
                }
            }
        }
        self.note(|trouble| trouble.error = None);
        Ok((folder, segments))
    }

    /// The next lines after the number `after`, and the number of the last one; `None` at the end. Files that
    /// end before `since_ms` are skipped. Damaged lines are returned as they are.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn read(&self, after: u64, since_ms: u64) -> io::Result<Option<(Vec<String>, u64)>> {
        let (folder, segments) = self.flushed()?;
        // The clocks of nodes differ, so the last line of a file need not be its latest.
        let is_wanted = |each: &&Segment| each.last > after && each.at_ms.saturating_add(DAY_MS) >= since_ms;
        let Some(segment) = segments.iter().find(is_wanted).copied() else { return Ok(None) };
        let file = segment.open(folder)?;
        drop(segments);
        Ok(Some((segment.lines(file, after.saturating_add(1), segment.last)?, segment.last)))
    }

    /// Some of the lines from `first` to `last`, for a node that lacks them. They end with `last`.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn part(&self, first: u64, last: u64) -> io::Result<Vec<String>> {
        let (folder, segments) = self.flushed()?;
        let found = segments.iter().find(|each| (each.first..=each.last).contains(&last));
        let Some(segment) = found.copied() else { return Ok(Vec::new()) };
        let file = segment.open(folder)?;
        drop(segments);
        segment.lines(file, first.max(last.saturating_sub(PART_MAX as u64 - 1)), last)
    }

    /// The lines up to `head` that this node lacks and would keep, the newest first.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn gaps(&self, head: &Head, retention: Retention) -> io::Result<Vec<Gap>> {
        let (folder, segments) = self.flushed()?;
        // Otherwise the oldest lines would be fetched and removed again and again.
        let has_room = bytes(&segments).saturating_add(2 * SEGMENT_BYTES) <= bytes_max(retention);
        let (mut gaps, mut next) = (Vec::new(), 1);
        for segment in segments.iter() {
            if segment.first > next && (next > 1 || has_room) {
                let hash = segment.first_entry(folder)?.map(|entry| entry.prev);
                gaps.extend(
                    hash.map(|hash| Gap { first: next, last: Head { seq: segment.first - 1, hash } }),
                );
            }
            next = segment.last.saturating_add(1);
        }
        if head.seq >= next && self.folder.is_some() {
            gaps.push(Gap { first: next, last: head.clone() });
        }
        gaps.reverse();
        Ok(gaps)
    }

    /// Stores the lines of another node for the end of a gap, as far as their hashes lead to it. Returns
    /// whether there were any.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn fill(
        &self,
        gap: &Gap,
        offered: Vec<String>,
        retention: Retention,
        now_ms: u64,
    ) -> io::Result<bool> {
        let (mut wanted, mut lines) = (gap.last.clone(), Vec::new());
        for text in offered.into_iter().rev() {
            let fits = |entry: &Entry| (entry.seq, &entry.hash) == (wanted.seq, &wanted.hash);
            let Some(entry) = Entry::verified(&text).filter(fits) else { break };
            if entry.seq < gap.first {
                break;
            }
            wanted = Head { seq: entry.seq.saturating_sub(1), hash: entry.prev };
            lines.push(Line { seq: entry.seq, at_ms: entry.at_ms, text });
        }
        if lines.first().is_none_or(|newest| newest.at_ms < oldest_ms(retention, now_ms)) {
            return Ok(false);
        }
        lines.reverse();
        let (folder, mut segments) = self.flushed()?;
        let segment = segment::create(folder, &lines)?;
        let place = segments.partition_point(|other| other.first < segment.first);
        segments.insert(place, segment);
        Ok(true)
    }

    /// Removes the oldest files that are beyond the retention. The newest one stays. A strict retention
    /// removes files only for their age.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn trim(&self, retention: Retention, now_ms: u64) -> io::Result<()> {
        // Without a flush, because this is what makes room on a full disk.
        let mut segments = ignore_poison(self.segments.lock());
        while let (Some(folder), [oldest, _, ..]) = (&self.folder, segments.as_slice()) {
            let needs_room = !retention.is_strict() && bytes(&segments) > bytes_max(retention);
            if oldest.at_ms >= oldest_ms(retention, now_ms) && !needs_room {
                break;
            }
            oldest.remove(folder)?;
            segments.remove(0);
        }
        let size = bytes(&segments);
        let is_full = retention.is_strict() && size >= bytes_max(retention);
        self.note(|trouble| trouble.full_bytes = is_full.then_some(size));
        Ok(())
    }
}

fn bytes(segments: &[Segment]) -> u64 {
    segments.iter().map(|segment| segment.bytes).sum()
}
