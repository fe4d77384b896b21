//! Saves backups.

use std::collections::BTreeSet;
use std::thread::available_parallelism;
use std::time::SystemTime;

use rayon::prelude::*;
use rayon::{ThreadPool, ThreadPoolBuilder};
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType, SnapshotFile, SnapshotSummary, Tree};
use rustic_core::{DataId, FileType, TreeId};

use crate::compare::is_zero;
use crate::layout::{self, CHUNK_BYTES, GROUP, Reader};
use crate::packer::Packer;
use crate::segments::Plan;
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

/// Saves backups one after the other. It holds one lock, and reads the index once.
pub struct Saver<'a> {
    repository: &'a Repository,
    packer: Packer,
    threads: ThreadPool,
}

impl Repository {
    /// Saves one backup with a [`Saver`], and then merges the small files of the index if there are many.
    pub fn save(&self, new: NewBackup, progress: &Progress) -> Result<Saved, Error> {
        let saved = self.saver()?.save(new, progress)?.0;
        // The backup is complete without this, and the next one tries again.
        self.merge_index().ok();
        Ok(saved)
    }

    /// Locks the repository for backups. Damaged files are repaired first.
    pub fn saver(&self) -> Result<Saver<'_>, Error> {
        let (session, engine) = self.begin_undamaged()?;
        let engine = session.step("read the index", engine.to_indexed())?;
        // One more, because each also waits for the disk.
        let threads =
            ThreadPoolBuilder::new().num_threads(available_parallelism().map_or(1, usize::from) + 1);
        let packer = Packer::new(session, engine, self.cipher.clone());
        Ok(Saver { repository: self, packer, threads: threads.build().map_err(Error::thread)? })
    }
}

impl Saver<'_> {
    /// Saves a backup. It is listed only once all of its data is stored. A failure ends the saver, because it
    /// would rely on blobs that may not be stored.
    pub fn save(self, new: NewBackup, progress: &Progress) -> Result<(Saved, Self), Error> {
        let NewBackup { time, subject, tags, description, mut disks, base } = new;
        disks.sort_by(|a, b| a.name.cmp(&b.name));
        check_names(&disks)?;
        let time = Timestamp::try_from(time).map_err(|error| Error::Invalid(error.to_string()))?;
        let mut summary = SnapshotSummary::default();
        let plans = self.plan(disks, base)?;
        progress.expect(plans.iter().map(Plan::bytes_to_read).sum());

        let mut root = vec![self.file(layout::DESCRIPTION, &description)?];
        if !plans.is_empty() {
            let disks = plans.iter().map(|plan| self.disk(plan, progress, &mut summary));
            root.push(self.folder(layout::DISKS, disks.collect::<Result<_, _>>()?)?);
        }
        let tree = self.tree(root)?;
        let added_bytes = self.packer.flush()?;

        (summary.data_added_packed, summary.backup_end) =
            (added_bytes, Timestamp::now().to_zoned(TimeZone::UTC));
        let snapshot = SnapshotFile { tree, summary: Some(summary), ..snapshot(time, subject, tags) };
        let sealed = self.repository.cipher.seal_file(&snapshot, self.packer.compresses())?;
        let id = BackupId(self.packer.session.backend.add_file(FileType::Snapshot, sealed)?);
        Ok((Saved { id, added_bytes }, self))
    }

    fn plan(&self, disks: Vec<Disk>, base: Option<BackupId>) -> Result<Vec<Plan>, Error> {
        let Packer { session, engine, .. } = &self.packer;
        let base = base.filter(|_| disks.iter().any(|disk| disk.changed.is_some()));
        let base = match base.map(|id| Reader::new(session, engine, &session.snapshot(engine, id)?)) {
            Some(Err(Error::NoBackup(_) | Error::Damaged(_))) => return Err(Error::NoBase),
            other => other.transpose()?,
        };
        disks.into_iter().map(|disk| Plan::new(disk, base.as_ref())).collect()
    }

    fn disk(&self, plan: &Plan, progress: &Progress, summary: &mut SnapshotSummary) -> Result<Node, Error> {
        let (mut nodes, mut count) = (Vec::new(), 0);
        let all: Vec<_> = plan.segments.iter().map(|(number, kept)| (*number, kept.as_ref())).collect();
        for group in all.chunk_by(|a, b| a.0 / GROUP == b.0 / GROUP) {
            let segment = |buffer: &mut Vec<u8>, &(number, kept): &(u64, Option<&Vec<DataId>>)| {
                let name = layout::segment_name(number);
                if let Some(blobs) = kept {
                    let extent = layout::extent(number..number + 1, plan.bytes);
                    return Ok(Some(file_node(&name, extent.end - extent.start, blobs.clone())));
                }
                self.packer.session.backend.check()?;
                plan.read(number, buffer)?;
                progress.advance(buffer.len() as u64);
                (!is_zero(buffer)).then(|| self.file(&name, buffer)).transpose()
            };
            // The threads take the segments in order, so that a restore finds neighbours in the same pack.
            let stored = || group.iter().par_bridge().map_init(Vec::new, segment).collect();
            let stored: Result<Vec<Option<Node>>, Error> = self.threads.install(stored);
            let files: Vec<Node> = stored?.into_iter().flatten().collect();
            count += files.len();
            summary.total_files_processed += files.len() as u64;
            summary.total_bytes_processed += files.iter().map(|file| file.meta.size).sum::<u64>();
            if let Some((first, _)) = group.first().filter(|_| !files.is_empty()) {
                nodes.push(self.folder(&layout::group_name(first / GROUP), files)?);
            }
            self.packer.index_if_due()?;
        }
        nodes.push(self.file(layout::COUNT, format!("{count}\n").as_bytes())?);
        nodes.push(self.file(layout::SIZE, format!("{}\n", plan.bytes).as_bytes())?);
        self.folder(&plan.disk.name, nodes)
    }

    fn file(&self, name: &str, content: &[u8]) -> Result<Node, Error> {
        let blob = |chunk| self.packer.add(BlobType::Data, chunk).map(DataId::from);
        let blobs = content.chunks(CHUNK_BYTES as usize).map(blob).collect::<Result<_, _>>()?;
        Ok(file_node(name, content.len() as u64, blobs))
    }

    fn folder(&self, name: &str, nodes: Vec<Node>) -> Result<Node, Error> {
        let meta = Metadata { mode: Some(0o755), ..Metadata::default() };
        Ok(Node { subtree: Some(self.tree(nodes)?), ..Node::new_node(name.as_ref(), NodeType::Dir, meta) })
    }

    fn tree(&self, mut nodes: Vec<Node>) -> Result<TreeId, Error> {
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let (json, _) = Tree { nodes }.serialize().map_err(|error| Error::Invalid(error.to_string()))?;
        self.packer.add(BlobType::Tree, &json).map(TreeId::from)
    }
}

/// The time of a file is one in 1970 that follows from its content. So the same data gives the same trees and
/// adds nothing, and tools that compare times still notice other data.
fn file_node(name: &str, size: u64, blobs: Vec<DataId>) -> Node {
    const YEAR_NS: u64 = 365 * 86_400 * 1_000_000_000;
    let mixed =
        blobs.iter().fold(0_u64, |sum, id| sum.wrapping_mul(0x1_0000_000f).wrapping_add(id.as_u32().into()));
    let mtime = Timestamp::from_nanosecond((mixed % YEAR_NS).into()).ok();
    let meta = Metadata { mode: Some(0o600), mtime, size, ..Metadata::default() };
    Node { content: Some(blobs), ..Node::new_node(name.as_ref(), NodeType::File, meta) }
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
    snapshot.paths.add("/".into());
    tags.into_iter().chain([layout::TAG.to_owned()]).for_each(|tag| snapshot.tags.add(tag));
    snapshot
}
