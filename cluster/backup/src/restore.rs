//! Reads the disks of a backup. rustic_core would restore only to folders, or send a request for each blob.

use std::collections::BTreeSet;
use std::fs::File;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use rayon::prelude::*;
use rustic_core::{FileType, Id};
use rustix::fs::{Advice, OFlags, fadvise, fcntl_getfl, fcntl_setfl};

use crate::compare::is_zero;
use crate::complete::{Counts, is_complete};
use crate::error::unless_damaged;
use crate::layout::{self, Piece, Reader};
use crate::repository::workers;
use crate::session::{Access, Indexed, Session};
use crate::{BackupId, Error, Progress, Repository, StoredFile, backend};

/// Most bytes of a pack that one request reads.
const REQUEST_BYTES_MAX: u64 = 8 << 20;
/// Most unneeded bytes between two blobs of a request.
const GAP_MAX: u64 = 256 << 10;

/// What cannot be read of a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Damage {
    /// The bytes of the disk that are lost, in order.
    pub lost: Vec<Range<u64>>,
    /// The files to pass to [`Repository::repair`].
    pub files: BTreeSet<StoredFile>,
}

impl Damage {
    fn with(mut self, other: Self) -> Self {
        self.lost.extend(other.lost);
        self.files.extend(other.files);
        self
    }

    fn join_ranges(&mut self) {
        self.lost.sort_by_key(|range| range.start);
        self.lost.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
    }
}

/// Where a disk is written, and whether damage stops the restore.
#[derive(Clone, Copy)]
pub struct Output<'a> {
    pub name: &'a str,
    pub file: Option<&'a File>,
    pub is_strict: bool,
    pub progress: &'a Progress,
    /// The blobs that a check has found intact. They are not read again.
    pub intact: Option<&'a Mutex<BTreeSet<Id>>>,
}

impl Repository {
    /// The description of a backup, and the names of its disks.
    pub fn describe(&self, id: BackupId) -> Result<(Vec<u8>, Vec<String>), Error> {
        self.with_backup(id, |_, backup| Ok((backup.content(backup.description()?)?, backup.disk_names()?)))
    }

    /// Passes the same for each of several backups to `each`. It reads the index once.
    pub fn describe_each<E: From<Error>>(
        &self,
        ids: &[BackupId],
        mut each: impl FnMut(Vec<u8>, Vec<String>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (session, engine) = self.begin(Access::Read)?;
        let describe = |engine: &Indexed, id: &BackupId| {
            let backup = Reader::new(&session, engine, &session.snapshot(engine, *id)?)?;
            Ok::<_, Error>((backup.content(backup.description()?)?, backup.disk_names()?))
        };
        let engine = self.index(&session, engine, |engine| {
            Ok(unless_damaged(ids.iter().try_for_each(|id| describe(engine, id).map(drop)))?.is_some())
        })?;
        for id in ids {
            let (description, disks) = describe(&engine, id)?;
            each(description, disks)?;
        }
        Ok(())
    }

    /// Replaces the content of a regular file with a disk. Zeros become holes. The file is not flushed.
    pub fn restore(&self, id: BackupId, name: &str, to: &File, progress: &Progress) -> Result<(), Error> {
        self.read(id, Output { name, file: Some(to), is_strict: true, progress, intact: None }).map(drop)
    }

    /// Like [`Self::restore`], but leaves holes where data is lost.
    pub fn salvage(&self, id: BackupId, name: &str, to: &File, progress: &Progress) -> Result<Damage, Error> {
        self.read(id, Output { name, file: Some(to), is_strict: false, progress, intact: None })
    }

    /// Reads and checks all data of a disk.
    pub fn verify(&self, id: BackupId, name: &str, progress: &Progress) -> Result<Damage, Error> {
        self.read(id, Output { name, file: None, is_strict: false, progress, intact: None })
    }

    pub(crate) fn with_backup<T>(
        &self,
        id: BackupId,
        work: impl FnOnce(&Session, &Reader) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (session, engine) = self.begin(Access::Read)?;
        let snapshot = session.snapshot(&engine, id)?;
        let engine = self.index(&session, engine, |engine| {
            let backup = Reader::new(&session, engine, &snapshot);
            Ok(unless_damaged(backup.and_then(|it| is_complete(&it, &mut Counts::new())))? == Some(true))
        })?;
        work(&session, &Reader::new(&session, &engine, &snapshot)?)
    }

    fn read(&self, id: BackupId, output: Output) -> Result<Damage, Error> {
        self.with_backup(id, |session, backup| self.read_disk(session, backup, output))
    }

    pub(crate) fn read_disk(
        &self,
        session: &Session,
        backup: &Reader,
        output: Output,
    ) -> Result<Damage, Error> {
        let workers = workers()?;
        let disk = backup.disk(output.name)?;
        if let Some(file) = output.file {
            empty(file, disk.bytes).map_err(|error| Error::disk("write", output.name, &error))?;
        }
        output.progress.expect(disk.count.saturating_mul(layout::SEGMENT_BYTES));
        let (mut damage, mut count) = (Damage::default(), Some(0));
        for group in &disk.groups {
            let segments = unless_damaged(backup.segments(group))?;
            if segments.is_none() {
                damage.lost.push(layout::extent(group.segments.clone(), disk.bytes));
            }
            count = count.zip(segments.as_ref()).map(|(count, more)| count + more.len() as u64);
            let mut pieces = Vec::new();
            for (number, node) in segments.unwrap_or_default() {
                let extent = layout::extent(number..number + 1, disk.bytes);
                output.progress.advance(layout::SEGMENT_BYTES - (extent.end - extent.start));
                let found = backup.locate(&node, extent);
                pieces.extend(found.pieces);
                damage.lost.extend(found.lost);
            }
            if let Some(intact) = output.intact.map(|intact| ignore_poison(intact.lock())) {
                let known = pieces.extract_if(.., |piece| intact.contains(&piece.blob));
                output.progress.advance(known.map(|piece| piece.in_disk.end - piece.in_disk.start).sum());
            }
            let read = |request: &Vec<Piece>| self.read_pieces(request, output);
            let all =
                || requests(pieces).par_iter().map(read).try_reduce(Damage::default, |a, b| Ok(a.with(b)));
            damage = damage.with(workers.install(all)?);
            damage.join_ranges();
            if !damage.lost.is_empty() {
                // Files also vanish if the folder is unmounted.
                session.backend.confirm()?;
            }
            if let Some(first) = damage.lost.first().filter(|_| output.is_strict) {
                let (name, Range { start, end }) = (output.name, first);
                return Err(Error::Damaged(format!("bytes {start} to {end} of the disk {name:?} are lost")));
            }
        }
        count.map_or(Ok(()), |count| disk.check_count(output.name, count))?;
        Ok(damage)
    }

    /// Reads pieces that are close together in one pack. The result gives the content of each intact one.
    pub(crate) fn read_request(&self, pieces: &[Piece]) -> Result<impl Fn(&Piece) -> Option<Vec<u8>>, Error> {
        let (first, last) =
            pieces.first().zip(pieces.last()).ok_or(Error::Invalid("nothing to read".into()))?;
        let start = first.in_pack.start;
        let part =
            self.store.read_part(&backend::path(FileType::Pack, &first.pack), start..last.in_pack.end)?;
        Ok(move |piece: &Piece| {
            let position = |offset: u64| usize::try_from(offset - start).ok();
            let sealed = part.get(position(piece.in_pack.start)?..position(piece.in_pack.end)?)?;
            self.cipher.open_blob(sealed, &piece.blob, piece.uncompressed_bytes)
        })
    }

    fn read_pieces(&self, pieces: &[Piece], output: Output) -> Result<Damage, Error> {
        let mut damage = Damage::default();
        let Some(first) = pieces.first() else { return Ok(damage) };
        let open = self.read_request(pieces)?;
        for copies in pieces.chunk_by(|a, b| a.in_pack == b.in_pack) {
            let content = copies.first().and_then(&open);
            if let Some(intact) = output.intact.filter(|_| content.is_some()) {
                ignore_poison(intact.lock()).extend(copies.first().map(|piece| piece.blob));
            }
            for Piece { in_disk, .. } in copies {
                match (&content, output.file) {
                    (None, _) => {
                        damage.lost.push(in_disk.clone());
                        damage.files.insert(StoredFile::Pack(first.pack));
                    }
                    (Some(content), Some(file)) => write_sparsely(file, content, in_disk.start)
                        .map_err(|error| Error::disk("write", output.name, &error))?,
                    (Some(_), None) => {}
                }
                output.progress.advance(in_disk.end - in_disk.start);
            }
        }
        if let Some(file) = output.file {
            pieces.iter().for_each(|piece| begin_flush(file, &piece.in_disk));
        }
        Ok(damage)
    }
}

/// Linux begins to write a range that it is told to drop from its cache. Otherwise the disk would be idle
/// until the caller flushes the file.
fn begin_flush(file: &File, range: &Range<u64>) {
    if let Some(bytes) = NonZeroU64::new(range.end - range.start) {
        fadvise(file, range.start, Some(bytes), Advice::DontNeed).ok();
    }
}

/// Divides pieces into those that one request can read.
pub(crate) fn requests(mut pieces: Vec<Piece>) -> Vec<Vec<Piece>> {
    pieces.sort_by_key(|piece| (piece.pack, piece.in_pack.start));
    let mut all: Vec<Vec<Piece>> = Vec::new();
    for piece in pieces {
        let fits = |request: &&mut Vec<Piece>| {
            request.first().zip(request.last()).is_some_and(|(first, last)| {
                first.pack == piece.pack
                    && piece.in_pack.start <= last.in_pack.end + GAP_MAX
                    && piece.in_pack.end - first.in_pack.start <= REQUEST_BYTES_MAX
            })
        };
        match all.last_mut().filter(fits) {
            Some(request) => request.push(piece),
            None => all.push(vec![piece]),
        }
    }
    all
}

fn empty(file: &File, bytes: u64) -> std::io::Result<()> {
    // Linux would ignore the offset of each write.
    fcntl_setfl(file, fcntl_getfl(file)? - OFlags::APPEND)?;
    file.set_len(0).and_then(|()| file.set_len(bytes))
}

/// Leaves out the blocks that contain only zeros.
fn write_sparsely(file: &File, content: &[u8], offset: u64) -> std::io::Result<()> {
    const BLOCK: usize = 4096;
    let zero: Vec<bool> = content.chunks(BLOCK).map(is_zero).collect();
    let (mut rest, mut offset) = (content, offset);
    for run in zero.chunk_by(|a, b| a == b) {
        let (bytes, after) = rest.split_at(rest.len().min(run.len() * BLOCK));
        if run.first() == Some(&false) {
            file.write_all_at(bytes, offset)?;
        }
        (rest, offset) = (after, offset + bytes.len() as u64);
    }
    Ok(())
}
