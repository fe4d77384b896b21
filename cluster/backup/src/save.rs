//! Saves a backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{BackupOptions, ParentOptions};

use crate::layout::{self, Reader};
use crate::segments::{Context, Plan};
use crate::{BackupId, Disk, Error, Progress, Repository};

/// Longest name of a file in Linux.
const NAME_MAX: usize = 255;

/// What to back up.
#[derive(Debug)]
pub struct NewBackup {
    /// The time of its data.
    pub time: SystemTime,
    /// What it is a backup of. restic shows this as the host, and `restic forget` keeps backups of each.
    pub subject: String,
    /// Words by which it is found in a list.
    pub tags: BTreeSet<String>,
    /// What the caller needs to use the disks again.
    pub description: Vec<u8>,
    /// The disks.
    pub disks: Vec<Disk>,
    /// The backup to which [`Disk::changed`] refers.
    pub base: Option<BackupId>,
}

/// A complete backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Saved {
    /// Its id.
    pub id: BackupId,
    /// How many bytes it has added to the repository.
    pub added_bytes: u64,
}

impl Repository {
    /// Saves a backup. It is listed only once all of its data is stored. Damaged files are repaired first.
    pub fn save(&self, new: NewBackup, progress: &Arc<Progress>) -> Result<Saved, Error> {
        let NewBackup { time, subject, tags, description, mut disks, base } = new;
        disks.sort_by(|a, b| a.name.cmp(&b.name));
        check_names(&disks)?;
        let time = Timestamp::try_from(time).map_err(|error| Error::Invalid(error.to_string()))?;
        let (session, engine) = self.begin_undamaged()?;
        let engine = session.step("read the index", engine.to_indexed())?;

        let base = base.filter(|_| disks.iter().any(|disk| disk.changed.is_some()));
        let read_base = |id| Reader::new(&session, &engine, &session.snapshot(&engine, id)?);
        let reader = base.map(read_base).transpose().map_err(no_base)?;
        let plan = |disk: Disk| {
            let kept = match (&disk.changed, &reader) {
                (None, _) => Vec::new(),
                (Some(_), Some(reader)) => segment_times(reader, &disk.name).map_err(no_base)?,
                (Some(_), None) => return Err(Error::NoBase),
            };
            Plan::new(disk, kept)
        };
        let plans = disks.into_iter().map(plan).collect::<Result<Vec<_>, _>>()?;
        progress.expect(plans.iter().map(Plan::bytes_to_read).sum());
        let context = Context {
            backend: Arc::clone(&session.backend),
            progress: Arc::clone(progress),
            time: reader.as_ref().map_or(Ok(time), |base| later_than_base(time, base)).map_err(no_base)?,
            files: Arc::default(),
        };

        let parents: Vec<String> = base.iter().map(BackupId::to_string).collect();
        let parent = ParentOptions::default().force(parents.is_empty()).parents(parents);
        let options = BackupOptions::default().no_scan(true).parent_opts(parent);
        let source = context.source(description, plans);
        let saved = engine.archive(&options, &source, snapshot(time, subject, tags), &["/".into()]);
        let saved = session.step("save the backup", saved)?;
        let summary = saved.summary.unwrap_or_default();
        let (stored, given) = (summary.total_files_processed, context.files.load(Ordering::Relaxed));
        if stored != given {
            return Err(Error::Damaged(format!("only {stored} of {given} files were stored")));
        }
        session.backend.commit()?;
        Ok(Saved { id: BackupId(saved.id.into_inner()), added_bytes: summary.data_added_packed })
    }
}

fn check_names(disks: &[Disk]) -> Result<(), Error> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.@-".contains(&byte);
    let mut seen = BTreeSet::new();
    for Disk { name, .. } in disks {
        let begins = name.starts_with(|first: char| first.is_ascii_alphanumeric());
        if !(begins && name.len() <= NAME_MAX && name.bytes().all(is_plain) && seen.insert(name)) {
            return Err(Error::Invalid(format!(
                "the name {name:?} of a disk is not valid, or is used twice"
            )));
        }
    }
    Ok(())
}

fn snapshot(time: Timestamp, subject: String, tags: BTreeSet<String>) -> SnapshotFile {
    let mut snapshot = SnapshotFile {
        time: time.to_zoned(TimeZone::UTC),
        program_version: concat!("blixard ", env!("CARGO_PKG_VERSION")).into(),
        hostname: subject,
        ..SnapshotFile::default()
    };
    tags.into_iter().chain([layout::TAG.to_owned()]).for_each(|tag| snapshot.tags.add(tag));
    snapshot
}

fn no_base(error: Error) -> Error {
    match error {
        Error::NoBackup(_) | Error::NoDisk(_) | Error::Damaged(_) => Error::NoBase,
        other => other,
    }
}

fn segment_times(base: &Reader, name: &str) -> Result<Vec<(u64, Timestamp)>, Error> {
    let (disk, mut times) = (base.disk(name)?, Vec::new());
    for group in &disk.groups {
        let segments = base.segments(group)?.into_iter();
        times.extend(segments.filter_map(|(number, node)| Some((number, node.meta.mtime?))));
    }
    disk.check_count(name, times.len() as u64)?;
    Ok(times)
}

/// rustic_core skips a file that has the same time in the base. The clock may have been set back, so the new
/// time follows that of the description, which is the newest file of the base.
fn later_than_base(time: Timestamp, base: &Reader) -> Result<Timestamp, Error> {
    let newest = base.description()?.meta.mtime.ok_or(Error::NoBase)?;
    Ok(time.max(newest.checked_add(Duration::from_secs(1)).map_err(|_| Error::NoBase)?))
}
