//! The ledger: a durable log of what the agent created. It has one line per record, appended before and after
//! a step.
//!
//! A line is 16 hexadecimal digits (the first 8 bytes of the SHA-256 of the rest), a space, the record as
//! JSON and a line feed. An appended record survives a crash of the agent at once; [`Ledger::sync_to`] waits
//! until it also survives a power loss. Threads that wait share one flush.
//!
//! A power loss can destroy any block that was not flushed, not only the last ones. So each appended line
//! says how much of the file had been flushed before it (`flushed`, in bytes). Damage after that position is
//! what a power loss leaves, and the log ends there. Damage before it is an error, because the records after
//! it may be about things that exist.
//!
//! A failed flush may have lost blocks that no later flush writes, because Linux treats them as written. So
//! nothing counts as flushed until the log has been rewritten ([`Ledger::rewrite`]).

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use blixard_agent_api::reserve;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::durable;
use crate::record::{Record, Recorded, fold};

/// Name of the ledger in the state folder.
pub const FILE: &str = "ledger";
/// Largest ledger that is read, in bytes: 10,000 VMs with all their records need about 10 MiB.
const BYTES_MAX: usize = 256 << 20;
/// Size in bytes at which a running agent rewrites the ledger.
const REWRITE_BYTES: u64 = 32 << 20;

/// Why the ledger cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// The ledger cannot be read.
    #[error("cannot read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A part that had been flushed is damaged.
    #[error("{path} is damaged at line {line}, which had been flushed")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Number of the first damaged line, from 1.
        line: usize,
    },
    /// The ledger cannot be written.
    #[error("cannot write {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// An earlier flush has failed.
    #[error("an earlier flush of {path} failed, and it has not been rewritten since")]
    Unflushed {
        /// The file.
        path: PathBuf,
    },
    /// A record cannot be written as JSON.
    #[error("cannot encode a record")]
    Encode(#[source] serde_json::Error),
}

/// A position in the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

/// The open ledger.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    log: Mutex<Log>,
    flushed: Condvar,
}

#[derive(Debug)]
struct Log {
    file: Arc<File>,
    /// Length of the file in bytes.
    length: u64,
    /// Number of these bytes that survive a power loss.
    flushed: u64,
    appended: u64,
    durable: u64,
    flushing: bool,
    /// A flush has failed.
    failed: bool,
}

/// The content of a line.
#[derive(Serialize)]
struct Entry<'a> {
    #[serde(flatten)]
    record: &'a Record,
    /// Absent in lines that were written with the whole file, which gets its name only after it is flushed.
    #[serde(skip_serializing_if = "Option::is_none")]
    flushed: Option<u64>,
}

fn line(record: &Record, flushed: Option<u64>) -> Result<Vec<u8>, LedgerError> {
    let json = serde_json::to_vec(&Entry { record, flushed }).map_err(LedgerError::Encode)?;
    let mut line = checksum(&json).into_bytes();
    line.push(b' ');
    line.extend_from_slice(&json);
    line.push(b'\n');
    Ok(line)
}

fn checksum(json: &[u8]) -> String {
    blixard_util::hex::of(Sha256::digest(json).get(..8).unwrap_or_default())
}

/// The JSON of a line, if its checksum is correct.
fn verified(line: &[u8]) -> Option<&[u8]> {
    let (sum, json) = line.split_at_checked(17)?;
    (sum.strip_suffix(b" ")? == checksum(json).as_bytes()).then_some(json)
}

/// Number of bytes of the file that had been flushed when a line was written.
fn flushed(json: &[u8]) -> Option<u64> {
    #[derive(Deserialize)]
    struct Flushed {
        flushed: Option<u64>,
    }
    serde_json::from_slice::<Flushed>(json).ok()?.flushed
}

/// The records of a log, up to the first one that a power loss destroyed. Text after the last line feed is an
/// unfinished record and is ignored.
///
/// # Errors
/// The number of the first damaged line, if it had been flushed.
pub fn read(text: &[u8]) -> Result<Vec<Record>, usize> {
    let mut records = Vec::new();
    // Number and offset of the first damaged line.
    let mut damaged: Option<(usize, u64)> = None;
    let mut begin = 0_u64;
    let mut lines: Vec<&[u8]> = text.split(|b| *b == b'\n').collect();
    lines.pop();
    for (i, text) in lines.into_iter().enumerate() {
        let json = verified(text);
        let record = json.and_then(|json| serde_json::from_slice(json).ok());
        match (record, damaged) {
            (Some(record), None) => records.push(record),
            (Some(_), Some((line, at))) => {
                if json.and_then(flushed).is_none_or(|flushed| flushed > at) {
                    return Err(line);
                }
            }
            (None, None) => damaged = Some((i + 1, begin)),
            (None, Some(_)) => {}
        }
        begin = begin.saturating_add(u64::try_from(text.len()).unwrap_or(u64::MAX)).saturating_add(1);
    }
    Ok(records)
}

impl Ledger {
    /// Reads the log at `path` and rewrites it with as few records as possible. A missing log is empty.
    ///
    /// # Errors
    /// See [`LedgerError`].
    pub fn open(path: &Path) -> Result<(Self, BTreeMap<VmId, Recorded>), LedgerError> {
        let wrong = |source| LedgerError::Read { path: path.into(), source };
        let text = durable::read_bounded(path, BYTES_MAX).map_err(wrong)?.unwrap_or_default();
        let records = read(&text).map_err(|line| LedgerError::Damaged { path: path.into(), line })?;
        let recorded = fold(records);
        let log = write_new(path, &recorded)?;
        if log.failed {
            return Err(LedgerError::Unflushed { path: path.into() });
        }
        Ok((Self { path: path.into(), log: Mutex::new(log), flushed: Condvar::new() }, recorded))
    }

    fn lock(&self) -> MutexGuard<'_, Log> {
        ignore_poison(self.log.lock())
    }

    /// Appends a record. When this returns, the record survives a crash of this process.
    ///
    /// # Errors
    /// See [`LedgerError`]; nothing was appended.
    pub fn append(&self, record: &Record) -> Result<Position, LedgerError> {
        let mut log = self.lock();
        let line = line(record, Some(log.flushed))?;
        let written = reserve::write(self.path.parent().unwrap_or(&self.path), || {
            // Remove a partly written line: in the middle it would make the whole log count as damaged.
            log.file.as_ref().write_all(&line).inspect_err(|_| drop(log.file.set_len(log.length)))
        });
        if let Err(source) = written {
            return Err(LedgerError::Write { path: self.path.clone(), source });
        }
        log.length = log.length.saturating_add(u64::try_from(line.len()).unwrap_or(0));
        log.appended += 1;
        Ok(Position(log.appended))
    }

    /// Waits until all records up to `position` survive a power loss.
    ///
    /// # Errors
    /// See [`LedgerError`].
    pub fn sync_to(&self, position: Position) -> Result<(), LedgerError> {
        let mut log = self.lock();
        while log.durable < position.0 {
            if log.flushing {
                log = ignore_poison(self.flushed.wait(log));
                continue;
            }
            if log.failed {
                return Err(LedgerError::Unflushed { path: self.path.clone() });
            }
            log.flushing = true;
            let (file, upto, length) = (Arc::clone(&log.file), log.appended, log.length);
            drop(log);
            let result = file.sync_data();
            log = self.lock();
            log.flushing = false;
            self.flushed.notify_all();
            if !Arc::ptr_eq(&file, &log.file) {
                // The log was rewritten in the meantime, with all records.
                continue;
            }
            match result {
                Ok(()) => {
                    log.durable = log.durable.max(upto);
                    log.flushed = log.flushed.max(length);
                }
                Err(source) => {
                    log.failed = true;
                    return Err(LedgerError::Write { path: self.path.clone(), source });
                }
            }
        }
        Ok(())
    }

    /// Whether [`Self::rewrite`] is needed, because the log has become long or a flush has failed.
    pub fn wants_rewriting(&self) -> bool {
        let log = self.lock();
        log.failed || log.length > REWRITE_BYTES
    }

    /// Rewrites the log with as few records as possible. The caller prevents appends in the meantime.
    ///
    /// # Errors
    /// See [`LedgerError`]. No appended record is lost.
    pub fn rewrite(&self, recorded: &BTreeMap<VmId, Recorded>) -> Result<(), LedgerError> {
        let mut log = self.lock();
        let new = write_new(&self.path, recorded)?;
        let appended = log.appended;
        let durable = if new.failed { log.durable } else { appended };
        *log = Log { appended, durable, flushing: log.flushing, ..new };
        if log.failed { Err(LedgerError::Unflushed { path: self.path.clone() }) } else { Ok(()) }
    }
}

/// Replaces the log at `path` with a new one. After the rename the new file is the log, even if flushing its
/// name fails.
fn write_new(path: &Path, recorded: &BTreeMap<VmId, Recorded>) -> Result<Log, LedgerError> {
    let mut text = Vec::new();
    for (vm, recorded) in recorded {
        for record in Record::of(*vm, recorded) {
            text.extend(line(&record, None)?);
        }
    }
    let wrong = |source| LedgerError::Write { path: path.into(), source };
    let beside = path.with_extension("new");
    let written = reserve::write(path.parent().unwrap_or(path), || {
        durable::remove_file(&beside)?;
        let mut file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(&beside)?;
        file.write_all(&text)?;
        file.sync_data()?;
        Ok(file)
    });
    let file = written.map_err(wrong)?;
    fs::rename(&beside, path).map_err(wrong)?;
    let failed = durable::sync_folder_of(path).is_err();
    let length = u64::try_from(text.len()).unwrap_or(0);
    let flushed = if failed { 0 } else { length };
    Ok(Log { file: Arc::new(file), length, flushed, appended: 0, durable: 0, flushing: false, failed })
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::{Epoch, ProjectName, Start};
    use proptest::prelude::*;

    use super::*;

    fn records(count: u32) -> Vec<Record> {
        let vm = |n| VmId::from_u128(u128::from(n));
        let admit = |slot| Record::Admit {
            vm: vm(slot),
            epoch: Epoch(1),
            slot,
            ran: false,
            project: ProjectName::default(),
            image: None,
            arrival: None,
            saved: None,
        };
        let begin = |slot| Record::Begin { vm: vm(slot), start: Start(1), at_ms: 5, plan: None };
        (0..count).flat_map(|slot| [admit(slot), begin(slot)]).collect()
    }

    fn text(records: &[Record]) -> Vec<u8> {
        records.iter().flat_map(|record| line(record, None).unwrap()).collect()
    }

    /// A log whose first `flushed` records were flushed before the others were appended.
    fn appended(records: &[Record], flushed: usize) -> (Vec<u8>, usize) {
        let mut log = text(&records[..flushed]);
        let length = log.len();
        let more = records[flushed..].iter().flat_map(|r| line(r, Some(length as u64)).unwrap());
        log.extend(more);
        (log, length)
    }

    proptest! {
        #[test]
        fn a_torn_tail_loses_nothing_but_the_last_record(count in 1u32..6, cut in 1usize..4000) {
            let records = records(count);
            let whole = text(&records);
            let kept = whole.len().saturating_sub(cut);
            let lines = whole[..kept].iter().filter(|b| **b == b'\n').count();
            prop_assert_eq!(read(&whole[..kept]).unwrap(), &records[..lines]);
        }

        #[test]
        fn damage_is_seen_wherever_it_is(at in 0usize..10_000, bit in 0u8..8) {
            let records = records(4);
            let mut damaged = text(&records);
            let at = at % damaged.len();
            damaged[at] ^= 1 << bit;
            // Either an error, or the records before the damage: never a changed or a missing one in the
            // middle.
            if let Ok(found) = read(&damaged) {
                prop_assert!(records.starts_with(&found) && found.len() < records.len());
            }
        }

        #[test]
        fn a_loss_of_power_takes_any_blocks_that_were_not_flushed_and_nothing_before_them(
            flushed in 0usize..10, lost in proptest::collection::vec(any::<bool>(), 100), block in 16usize..300,
        ) {
            let records = records(5);
            let (mut log, length) = appended(&records, flushed);
            for (at, byte) in log.iter_mut().enumerate().skip(length) {
                if lost[at / block % lost.len()] {
                    *byte = 0;
                }
            }
            let found = read(&log).unwrap();
            prop_assert!(records.starts_with(&found) && found.len() >= flushed);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = read(&bytes);
        }
    }

    #[test]
    fn what_was_appended_is_there_at_the_next_opening_also_behind_a_torn_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ledger");
        let (ledger, recorded) = Ledger::open(&path).unwrap();
        assert!(recorded.is_empty());
        let mut last = None;
        for record in records(3) {
            last = Some(ledger.append(&record).unwrap());
        }
        ledger.sync_to(last.unwrap()).unwrap();
        drop(ledger);
        OpenOptions::new().append(true).open(&path).unwrap().write_all(b"0123 half a rec").unwrap();
        let (ledger, recorded) = Ledger::open(&path).unwrap();
        assert_eq!(recorded, fold(records(3)));
        // The torn line is gone, so a record that is appended now is not lost behind it.
        ledger.append(&Record::Gone { vm: VmId::from_u128(0) }).unwrap();
        assert_eq!(Ledger::open(&path).unwrap().1.len(), 2);
    }

    #[test]
    fn an_agent_that_starts_on_a_full_disk_has_its_log() {
        durable::tests::on_small_disk(|place| {
            let path = place.join("ledger");
            let ledger = Ledger::open(&path).unwrap().0;
            for record in records(3) {
                ledger.append(&record).unwrap();
            }
            drop(ledger);
            durable::tests::fill(place);
            assert_eq!(Ledger::open(&path).unwrap().1, fold(records(3)));
        });
    }

    #[test]
    fn damage_before_valid_records_is_an_error_with_its_line() {
        let mut damaged = text(&records(3));
        damaged[20] ^= 1;
        assert_eq!(read(&damaged), Err(1));
    }

    #[test]
    fn damage_of_what_was_flushed_is_an_error_also_before_what_was_not() {
        let (mut damaged, _) = appended(&records(3), 2);
        damaged[20] ^= 1;
        assert_eq!(read(&damaged), Err(1));
    }

    #[test]
    fn after_a_failed_flush_nothing_counts_as_flushed_until_the_log_is_rewritten() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ledger");
        let ledger = Ledger::open(&path).unwrap().0;
        let [admit, begin] = records(1).try_into().unwrap();
        // A pipe accepts writes but cannot be flushed. What is in it never reaches the file, like blocks that
        // a disk refused.
        let (_reader, writer) = io::pipe().unwrap();
        let writer = File::from(std::os::fd::OwnedFd::from(writer));
        let disk = std::mem::replace(&mut ledger.lock().file, Arc::new(writer));
        let first = ledger.append(&admit).unwrap();
        ledger.sync_to(first).unwrap_err();
        ledger.lock().file = disk;
        let second = ledger.append(&begin).unwrap();
        ledger.sync_to(second).unwrap_err();

        assert!(ledger.wants_rewriting());
        ledger.rewrite(&fold([admit.clone(), begin.clone()])).unwrap();
        ledger.sync_to(second).unwrap();
        assert!(!ledger.wants_rewriting());
        assert_eq!(Ledger::open(&path).unwrap().1, fold([admit, begin]));
    }
}
