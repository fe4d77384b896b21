//! The disk of a simulated host, as storage for redb. Writes that were not flushed are lost or torn when the
//! power fails, but stay when only a process dies. Flushes take time. A disk can be slow, full or broken, and
//! flushed data can be damaged later.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_node::raft::log_store::Writer;
use blixard_node::raft::storage::{self, Storage};
use blixard_util::locks::ignore_poison;
use redb::{BackendError, Database, StorageBackend};

use crate::dice::Dice;
use crate::trace::Trace;

fn below(dice: &mut Dice, length: usize) -> usize {
    let last = u64::try_from(length).unwrap_or(0).saturating_sub(1);
    usize::try_from(dice.within(0..=last)).unwrap_or(0)
}

/// Bytes that a disk writes atomically.
const SECTOR: usize = 512;

/// Small, so that the journal is full after a few dozen entries.
const JOURNAL_BYTES: usize = 32 << 10;

/// About as much as 100 entries have. So a snapshot is sometimes caused by the size of the log, and sometimes
/// by the number of its entries.
const LOG_BYTES_MAX: u64 = 48 << 10;

/// How a disk behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mood {
    /// A flush takes up to 3 ms.
    Good,
    /// A flush takes up to 600 ms.
    Slow,
    /// A flush takes a minute.
    Hung,
    /// Files cannot grow.
    Full,
    /// Nothing can be written.
    Broken,
    /// This many more writes and flushes succeed, then the disk is broken. So it can fail in the middle of a
    /// commit.
    Failing(u64),
}

#[derive(Debug)]
enum Change {
    Data { at: usize, bytes: Vec<u8> },
    Length(usize),
}

#[derive(Debug, Default)]
struct File {
    /// The content that processes see.
    content: Vec<u8>,
    /// The content that certainly survives a loss of power.
    flushed: Vec<u8>,
    /// Changes that were not flushed, in order.
    pending: Vec<Change>,
}

fn put(content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    if let Some(place) = content.get_mut(at..end) {
        place.copy_from_slice(bytes);
    }
}

fn change(content: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Data { at, bytes } => put(content, *at, bytes),
        Change::Length(length) => content.resize(*length, 0),
    }
}

impl File {
    fn flush(&mut self) {
        for pending in self.pending.drain(..) {
            change(&mut self.flushed, &pending);
        }
    }

    /// Keeps or loses each sector that was not flushed.
    fn lose_power(&mut self, dice: &mut Dice) {
        let kept_per_mille = dice.pick(&[0, 500, 900, 1000]).unwrap_or(0);
        for pending in std::mem::take(&mut self.pending) {
            match pending {
                Change::Data { at, bytes } => {
                    let mut from = 0;
                    while from < bytes.len() {
                        // Up to the next sector boundary.
                        let to = bytes.len().min(from + SECTOR - (at + from) % SECTOR);
                        if dice.chance(kept_per_mille) {
                            put(&mut self.flushed, at + from, bytes.get(from..to).unwrap_or_default());
                        }
                        from = to;
                    }
                }
                Change::Length(_) if !dice.chance(kept_per_mille) => {}
                length @ Change::Length(_) => change(&mut self.flushed, &length),
            }
        }
        self.content.clone_from(&self.flushed);
    }
}

#[derive(Debug)]
struct Inner {
    files: BTreeMap<String, File>,
    mood: Mood,
    /// Whether it refused an operation since the current process began to use it.
    refused: bool,
    dice: Dice,
}

impl Inner {
    /// Counts a write or a flush of a disk that is about to fail.
    fn wear(&mut self) {
        if let Mood::Failing(left) = self.mood {
            self.mood = left.checked_sub(1).map_or(Mood::Broken, Mood::Failing);
        }
    }
}

/// The disk of one host. Clones are the same disk.
#[derive(Debug, Clone)]
pub struct Disk(Arc<Mutex<Inner>>);

impl Disk {
    /// An empty disk.
    pub fn new(dice: Dice) -> Self {
        Self(Arc::new(Mutex::new(Inner { files: BTreeMap::new(), mood: Mood::Good, refused: false, dice })))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        ignore_poison(self.0.lock())
    }

    /// Sets how the disk behaves from now on.
    pub fn set_mood(&self, mood: Mood) {
        self.inner().mood = mood;
    }

    /// Whether it refused an operation since the current process began to use it.
    pub fn has_refused(&self) -> bool {
        self.inner().refused
    }

    /// Damages or loses flushed data, and returns what it did. No process may use the disk. The last record
    /// of the journal is left alone, because a damaged one looks like one that was never finished.
    pub fn rot(&self) -> String {
        let Inner { files, dice, .. } = &mut *self.inner();
        let database = dice.pick(&[storage::LOG, storage::STATE]).unwrap_or(storage::LOG);
        match dice.within(0..=5) {
            0 => {
                files.clear();
                "all files are gone".into()
            }
            1 => {
                files.remove(storage::JOURNAL);
                "the journal is gone".into()
            }
            2 => {
                files.remove(database);
                format!("{database} is gone")
            }
            3 => {
                let Some(file) = files.get_mut(database) else { return "nothing".into() };
                let length = below(dice, file.content.len());
                file.content.truncate(length);
                file.flushed.clone_from(&file.content);
                format!("{database} ends after {length} bytes")
            }
            _ => {
                let Some(file) = files.get_mut(database) else { return "nothing".into() };
                let sectors = dice.pick(&[1, 8, 64]).unwrap_or(1);
                for _ in 0..sectors {
                    let at = below(dice, file.content.len()) / SECTOR * SECTOR;
                    let noise: Vec<u8> =
                        (0..SECTOR).map(|_| u8::try_from(dice.within(0..=255)).unwrap_or(0)).collect();
                    put(&mut file.content, at, &noise);
                }
                file.flushed.clone_from(&file.content);
                format!("{sectors} sectors of {database} are overwritten")
            }
        }
    }

    /// A backup of all files.
    pub fn backup(&self) -> BTreeMap<String, Vec<u8>> {
        self.inner().files.iter().map(|(name, file)| (name.clone(), file.flushed.clone())).collect()
    }

    /// Replaces all files by those of a backup. No process may use the disk.
    pub fn restore(&self, backup: BTreeMap<String, Vec<u8>>) {
        let file = |flushed: Vec<u8>| File { content: flushed.clone(), flushed, pending: Vec::new() };
        self.inner().files = backup.into_iter().map(|(name, content)| (name, file(content))).collect();
    }

    /// Deletes all files.
    pub fn clear(&self) {
        self.inner().files.clear();
    }

    /// Simulates a loss of power.
    pub fn lose_power(&self) {
        let Inner { files, dice, .. } = &mut *self.inner();
        files.values_mut().for_each(|file| file.lose_power(dice));
    }

    /// The disk for one process, which can use it while `alive` is true.
    pub fn mount(&self, name: String, alive: Arc<AtomicBool>, trace: Trace) -> Mounted {
        self.inner().refused = false;
        Mounted { disk: self.clone(), alive, name, trace }
    }
}

/// A disk as one process has it.
#[derive(Debug, Clone)]
pub struct Mounted {
    disk: Disk,
    alive: Arc<AtomicBool>,
    name: String,
    trace: Trace,
}

impl Mounted {
    fn flush_time(&self) -> Duration {
        let mut inner = self.disk.inner();
        match inner.mood {
            Mood::Hung => Duration::from_secs(60),
            Mood::Slow => inner.dice.millis(0..=600),
            _ => inner.dice.millis(0..=3),
        }
    }
}

impl Storage for Mounted {
    fn open(&self, name: &str, cache_bytes: usize) -> Result<Database, redb::DatabaseError> {
        let file = OpenFile { mounted: self.clone(), name: name.to_owned() };
        storage::open_database(file, cache_bytes.min(1 << 20))
    }

    fn journal(&self) -> io::Result<(Box<dyn StorageBackend>, usize)> {
        let file = OpenFile { mounted: self.clone(), name: storage::JOURNAL.to_owned() };
        Ok((Box::new(file), JOURNAL_BYTES))
    }

    fn log_bytes_max(&self) -> u64 {
        LOG_BYTES_MAX
    }

    fn run(&self, mut writer: Writer) -> io::Result<()> {
        let mounted = self.clone();
        tokio::spawn(async move {
            while writer.ready().await {
                // Entries that arrive meanwhile wait for this write, which may fail.
                tokio::time::sleep(mounted.flush_time()).await;
                writer.write();
            }
            writer.end();
        });
        Ok(())
    }
}

/// An open file.
#[derive(Debug)]
struct OpenFile {
    mounted: Mounted,
    name: String,
}

fn place(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl OpenFile {
    fn with<T>(&self, work: impl FnOnce(&mut File, Mood) -> io::Result<T>) -> io::Result<T> {
        if !self.mounted.alive.load(Ordering::SeqCst) {
            return Err(io::Error::other("the process that opened the file is dead"));
        }
        let inner = &mut *self.mounted.disk.inner();
        let result = work(inner.files.entry(self.name.clone()).or_default(), inner.mood);
        inner.refused |= result.is_err() && matches!(inner.mood, Mood::Full | Mood::Broken);
        result
    }

    fn change(&self, changed: Change) -> io::Result<()> {
        self.mounted.disk.inner().wear();
        self.with(|file, mood| {
            let end = match &changed {
                Change::Data { at, bytes } => at + bytes.len(),
                Change::Length(length) => *length,
            };
            match mood {
                Mood::Broken => return Err(io::Error::other("the disk is broken")),
                Mood::Full if end > file.content.len() => return Err(io::ErrorKind::StorageFull.into()),
                _ => {}
            }
            change(&mut file.content, &changed);
            file.pending.push(changed);
            Ok(())
        })
    }
}

impl StorageBackend for OpenFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.with(|file, _| u64::try_from(file.content.len()).map_err(io::Error::other))?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.with(|file, _| {
            let at = place(offset)?;
            let found = file.content.get(at..at + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
            out.copy_from_slice(found);
            Ok(())
        })?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.change(Change::Length(place(len)?))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.mounted.disk.inner().wear();
        let pending = self.with(|file, mood| {
            if mood == Mood::Broken {
                return Err(io::Error::other("the disk is broken"));
            }
            let pending = file.pending.len();
            file.flush();
            Ok(pending)
        })?;
        self.mounted.trace.note(format_args!("{} flushes {} ({pending})", self.mounted.name, self.name));
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.change(Change::Data { at: place(offset)?, bytes: data.to_vec() })?)
    }
}
