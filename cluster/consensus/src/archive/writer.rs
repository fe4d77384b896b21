//! Extends the newest series with applied entries, and begins new series.
//!
//! It reads only the stores, so it never locks the state for the time of a copy.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use blixard_api::state_backup::Period;
use blixard_util::locks::ignore_poison;
use openraft::EntryPayload;
use tokio_util::sync::CancellationToken;

use super::frames;
use super::series::{self, BASE, FOLDER, Head, LOG, Series};
use crate::clock::Clock;
use crate::log_store::{LogStore, WeakLog};
use crate::state::NodeId;
use crate::state_store::{StateStore, WeakStore};
use crate::types::Entry;
use crate::vault::Vault;
use crate::{Consensus, codec, storage};

/// Age at which a series with entries gets a successor, in milliseconds.
const SERIES_MS: u64 = 86_400_000;
/// A series also gets one when its log is larger than this and than its base.
const LOG_BYTES: u64 = 64 << 20;
/// Bytes of records in a frame.
const FRAME_BYTES: usize = 1 << 20;
/// Free bytes that a base must leave. With less, the node cannot refill its reserve.
const FREE_FOR_BASE: u64 = 1 << 30;
/// Free bytes that entries must leave.
const FREE_FOR_LOG: u64 = 256 << 20;
/// Longest wait until the state's database has what was applied.
const STORED_MAX: Duration = Duration::from_secs(10);
const STORED_POLL: Duration = Duration::from_millis(100);
/// The folder of a series that is being written or removed.
const UNFINISHED: &str = "unfinished";

/// When an update may begin a new series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bases {
    /// It only extends the newest one, and fails at a gap in the log.
    Never,
    /// At a gap in the log, or when the newest one is old or long.
    IfDue,
    /// In any case.
    Always,
}

/// The stores of a member, and how current its backups are. This does not keep the stores open.
pub(crate) struct Archive {
    log: WeakLog,
    state: WeakStore,
    /// Held while files are written.
    writing: Mutex<()>,
    status: Mutex<Status>,
}

#[derive(Default)]
struct Status {
    unsaved_since_ms: Option<u64>,
    problem: Option<String>,
}

impl Archive {
    pub fn new(log: &LogStore, state: &StateStore) -> Arc<Self> {
        let (writing, status) = Default::default();
        Arc::new(Self { log: log.reader(), state: state.weak(), writing, status })
    }
}

impl Consensus {
    /// Adds all applied entries to the backups in the node's folder. Returns the newest series, and whether
    /// it was begun now.
    pub async fn back_up_locally(
        &self,
        state: &Path,
        bases: Bases,
        stop: &CancellationToken,
    ) -> anyhow::Result<(Series, bool)> {
        let result = self.update_archive(state, bases, stop).await;
        let mut status = ignore_poison(self.archive.status.lock());
        status.problem = result.as_ref().err().map(|error| format!("{error:#}"));
        status.unsaved_since_ms = status.unsaved_since_ms.filter(|_| result.is_err());
        result
    }

    /// Notes that the state has changes that the local backups lack.
    pub fn note_unsaved(&self) {
        ignore_poison(self.archive.status.lock()).unsaved_since_ms.get_or_insert(self.clock.now_ms());
    }

    /// The time up to which the local backups have every change, and why the last update has failed.
    pub fn local_backup_status(&self) -> (u64, Option<String>) {
        let status = ignore_poison(self.archive.status.lock());
        (status.unsaved_since_ms.unwrap_or_else(|| self.clock.now_ms()), status.problem.clone())
    }

    async fn update_archive(
        &self,
        state: &Path,
        bases: Bases,
        stop: &CancellationToken,
    ) -> anyhow::Result<(Series, bool)> {
        if bases != Bases::Always {
            if let Some(series) =
                self.writer(state, stop).run(move |writer| writer.extend_newest(bases)).await?
            {
                return Ok((series, false));
            }
            ensure!(bases == Bases::IfDue, "the log has a gap, and a new copy of the state follows soon");
        }
        // The base gets the present time, so it must not be the state of a member that is behind.
        let confirmed = stop.run_until_cancelled(self.wait_until_stored()).await;
        confirmed.context("the node is stopping")?.context("cannot copy the state")?;
        let begin = move |writer: &Writer| {
            // A member that had just started may have been behind its own series.
            let extended = if bases == Bases::IfDue { writer.extend_newest(bases)? } else { None };
            extended.map_or_else(|| Ok((writer.begin()?, true)), |series| Ok((series, false)))
        };
        self.writer(state, stop).run(begin).await
    }

    async fn wait_until_stored(&self) -> anyhow::Result<()> {
        self.linearize().await?;
        let revision = *self.replica.revisions().borrow();
        let stored = async {
            while self.replica.stored() < revision {
                tokio::time::sleep(STORED_POLL).await;
            }
        };
        tokio::time::timeout(STORED_MAX, stored).await.context("the disk is too slow")
    }

    fn writer(&self, state: &Path, stop: &CancellationToken) -> Writer {
        let (cluster, incarnation) = {
            let state = self.replica.state();
            (state.trust().map(|trust| trust.cluster.clone()), state.incarnation())
        };
        Writer {
            archive: Arc::clone(&self.archive),
            vault: Arc::clone(&self.vault),
            applied: self.replica.revisions(),
            clock: self.clock.clone(),
            state: state.to_owned(),
            cluster,
            incarnation,
            voters: self.standing().0,
            stop: stop.clone(),
        }
    }
}

struct Writer {
    archive: Arc<Archive>,
    vault: Arc<Vault>,
    applied: crate::watch::Receiver<u64>,
    clock: Clock,
    /// The node's folder.
    state: PathBuf,
    cluster: Option<String>,
    incarnation: u64,
    voters: BTreeSet<NodeId>,
    stop: CancellationToken,
}

impl Writer {
    async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        storage::blocking(move || {
            let _alone = ignore_poison(self.archive.writing.lock());
            Ok(work(&self))
        })
        .await?
    }

    /// Returns `None` if a new series is needed.
    fn extend_newest(&self, bases: Bases) -> anyhow::Result<Option<Series>> {
        let mut all = self.tidy()?;
        let Some(Series { number, path, head: Ok(mut head) }) = all.pop() else { return Ok(None) };
        let is_whole = self.extend(&path, &mut head, 0).with_context(|| cannot_write(&path))?;
        let is_old = self.clock.now_ms().abs_diff(head.period.from_ms) >= SERIES_MS && head.log_bytes > 0;
        let is_due = bases == Bases::IfDue && (is_old || head.log_bytes > LOG_BYTES.max(head.base_bytes));
        Ok((is_whole && !is_due).then_some(Series { number, path, head: Ok(head) }))
    }

    /// Removes what has expired, and lets the rest follow a rotation of keys. Returns the rest.
    fn tidy(&self) -> anyhow::Result<Vec<Series>> {
        let mut all = series::list(&self.state)?;
        let expired = series::expired(&all, self.clock.now_ms()).len();
        for series in all.drain(..expired) {
            // A crash must not leave a part of it under its name.
            let remove = || fs::rename(&series.path, self.unfinished()?).and_then(|()| self.unfinished());
            remove().with_context(|| format!("cannot remove {}", series.path.display()))?;
        }
        for series in all.iter().filter(|series| series.head.is_ok()) {
            self.vault.copy_keyring(&series.path).with_context(|| cannot_write(&series.path))?;
        }
        Ok(all)
    }

    /// The path for an unfinished series, with nothing there.
    fn unfinished(&self) -> io::Result<PathBuf> {
        let path = self.state.join(FOLDER).join(UNFINISHED);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(path),
        }
    }

    /// Appends the applied entries. If they all follow the series, its period then reaches `until_ms`, and
    /// the result is true.
    fn extend(&self, path: &Path, head: &mut Head, until_ms: u64) -> anyhow::Result<bool> {
        let applied = *self.applied.borrow();
        let has = |name, bytes| path.join(name).metadata().is_ok_and(|file| file.len() >= bytes);
        if head.incarnation != self.incarnation
            || applied < head.last.index
            || !(has(BASE, head.base_bytes) && has(LOG, head.log_bytes))
            || !self.is_in_log(head)?
        {
            return Ok(false);
        }
        // After a snapshot from the leader, the log may briefly keep older entries that were never committed.
        if applied > head.last.index && self.archive.log.entries(applied..applied + 1)?.is_empty() {
            return Ok(false);
        }
        let mut next = Head { cluster: self.cluster.clone(), voters: self.voters.clone(), ..head.clone() };
        let mut file = OpenOptions::new().write(true).open(path.join(LOG))?;
        file.seek(SeekFrom::Start(head.log_bytes))?;
        while next.last.index < applied {
            let first = next.last.index + 1;
            let entries = self.archive.log.entries(first..applied + 1)?;
            if entries.first().is_none_or(|entry| entry.log_id.index != first) {
                break;
            }
            let frame = self.encode(&entries, &mut next)?;
            check_room(path, FREE_FOR_LOG)?;
            next.log_bytes += frames::write(&mut file, &frame)?;
            file.sync_data()?;
        }
        let is_whole = next.last.index == applied;
        if is_whole {
            next.period.until_ms = next.period.until_ms.max(until_ms);
        }
        if next != *head {
            // One of the entries may have the first value, and so the first data key.
            self.vault.copy_keyring(path)?;
            next.store(path)?;
            *head = next;
        }
        Ok(is_whole)
    }

    /// Whether this member's log is the one that the series has followed.
    fn is_in_log(&self, head: &Head) -> io::Result<bool> {
        let found = self.archive.log.entries(head.last.index..head.last.index + 1)?;
        let Some(entry) = found.first() else { return Ok(self.archive.log.purged() == Some(head.last)) };
        Ok(entry.log_id == head.last && head.last_proposed_ms.is_none_or(|known| known == time_of(entry)))
    }

    /// Each entry follows its time. Times never fall, and a proposer's clock cannot put them in the future.
    fn encode(&self, entries: &[Entry], head: &mut Head) -> io::Result<Vec<u8>> {
        let (mut frame, now_ms) = (Vec::new(), self.clock.now_ms());
        for entry in entries {
            let mut bytes = Vec::new();
            codec::put_entry(&mut bytes, entry)?;
            if let Some(json) = codec::command_of(&bytes) {
                head.period.until_ms = head.period.until_ms.max(proposed_at_ms(json).min(now_ms));
                let sealed = self.vault.seal(json)?.into_owned();
                codec::replace_command(&mut bytes, &sealed)?;
            }
            frame.extend(head.period.until_ms.to_le_bytes());
            frame.extend(bytes);
        }
        if let Some(last) = entries.last() {
            (head.last, head.last_proposed_ms) = (last.log_id, Some(time_of(last)));
        }
        Ok(frame)
    }

    fn begin(&self) -> anyhow::Result<Series> {
        let (folder, previous) = (self.state.join(FOLDER), self.tidy()?.pop());
        let number = previous.as_ref().map_or(1, |series| series.number.saturating_add(1));
        let path = folder.join(format!("{number:08}"));
        let written = self.write_series(&path).with_context(|| cannot_write(&folder));
        let mut head = written.inspect_err(|_| drop(self.unfinished()))?;
        if let Some(Series { path, head: Ok(mut before), .. }) = previous {
            // A failure leaves a gap, which the periods show.
            self.extend(&path, &mut before, head.period.from_ms).ok();
        }
        let is_whole = self.extend(&path, &mut head, 0).with_context(|| cannot_write(&path))?;
        ensure!(is_whole, "the log was cut while the state was copied");
        Ok(Series { number, path, head: Ok(head) })
    }

    fn write_series(&self, path: &Path) -> anyhow::Result<Head> {
        let next = self.unfinished()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&next)?;
        let (base, records) = self.archive.state.stored_records()?;
        let now_ms = self.clock.now_ms();
        let last_proposed_ms = self.archive.log.entries(base.index..base.index + 1)?.first().map(time_of);
        let (mut file, mut base_bytes, mut after) = (series::create(&next.join(BASE))?, 0, None);
        while let Some((frame, last)) = records.sealed_part(after.as_deref(), FRAME_BYTES)? {
            ensure!(!self.stop.is_cancelled(), "the node is stopping");
            check_room(&next, FREE_FOR_BASE)?;
            base_bytes += frames::write(&mut file, &frame)?;
            // One flush of the whole file would delay those of the Raft log.
            file.sync_data()?;
            after = Some(last);
        }
        drop(records);
        series::create(&next.join(LOG))?;
        self.vault.copy_keyring(&next)?;
        let head = Head {
            id: ulid::Ulid::from_parts(now_ms, rand::random()).to_string(),
            cluster: self.cluster.clone(),
            incarnation: self.incarnation,
            voters: self.voters.clone(),
            period: Period { from_ms: now_ms, until_ms: now_ms },
            base_bytes,
            log_bytes: 0,
            base,
            last: base,
            last_proposed_ms,
        };
        head.store(&next)?;
        fs::rename(&next, path)?;
        for folder in [&self.state.join(FOLDER), &self.state] {
            File::open(folder)?.sync_all()?;
        }
        Ok(head)
    }
}

fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

fn check_room(folder: &Path, needed: u64) -> anyhow::Result<()> {
    let disk = nix::sys::statvfs::statvfs(folder)?;
    if disk.blocks_available().saturating_mul(disk.fragment_size()) < needed {
        bail!("its disk has less than {} MiB free; make room there", needed >> 20);
    }
    Ok(())
}

/// The time by the proposer's clock; 0 if the entry has no command.
fn time_of(entry: &Entry) -> u64 {
    if let EntryPayload::Normal(command) = &entry.payload { proposed_at_ms(command.bytes()) } else { 0 }
}

/// The time of a proposal, which is its first field. This saves parsing the rest.
fn proposed_at_ms(json: &[u8]) -> u64 {
    let digits = json.strip_prefix(br#"{"now_ms":"#).unwrap_or_default().iter();
    let digits = digits.map_while(|byte| char::from(*byte).to_digit(10));
    digits.fold(0_u64, |time, digit| time.saturating_mul(10).saturating_add(digit.into()))
}
