//! The file of a copy that is not complete. It has holes where pieces are missing.
//!
//! Nothing else is stored: a copy that continues verifies the pieces that it finds. So neither a crash nor a
//! wrong list leaves a wrong piece in use.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use blixard_agent_api::{BlobRef, Digest};
use blixard_images::Reserve;
use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use super::{Held, Pieces, list, read};
use crate::images::FREE_BYTES_MIN;
use crate::images::blobs::BlobStore;

/// Pieces between two flushes. A flush of the log may have to wait for all data that is not on the disk.
const UNFLUSHED_MAX: usize = 8;

/// An open partial file. Each write holds it, and it holds the file's lock. So a late write of an earlier
/// copy cannot replace a piece that this one has verified.
pub struct Partial {
    /// The content.
    pub blob: BlobRef,
    /// The list so far, and the verified pieces.
    pub held: Arc<Held>,
    file: File,
    written: AtomicUsize,
    pieces: Arc<Pieces>,
}

impl Partial {
    /// Opens or creates the file, and offers it to other members. Blocks.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn open(pieces: &Arc<Pieces>, blob: BlobRef) -> io::Result<Self> {
        let path = pieces.path(blob.digest);
        let file = loop {
            let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
            file.lock()?;
            if is_at(&file, &path) {
                break file;
            }
        };
        if file.metadata()?.len() != blob.size_bytes {
            file.set_len(blob.size_bytes)?;
        }
        let held = Held::new(false);
        ignore_poison(pieces.growing.lock()).insert(blob, Arc::clone(&held));
        Ok(Self { blob, held, file, written: AtomicUsize::new(0), pieces: Arc::clone(pieces) })
    }

    /// The pieces that begin with data instead of a hole. Blocks.
    pub fn present(&self) -> Vec<usize> {
        let has_data = |piece: &usize| {
            let Ok(offset) = i64::try_from(list::span(self.blob, *piece).0) else { return false };
            match lseek(&self.file, offset, Whence::SeekData) {
                Ok(found) => found == offset,
                Err(error) => error != Errno::ENXIO,
            }
        };
        (0..list::count(self.blob)).filter(has_data).collect()
    }

    /// The bytes that the file still needs on the disk.
    pub fn lacks_bytes(&self) -> u64 {
        self.blob.size_bytes.saturating_sub(taken_bytes(&self.file))
    }

    fn fits(&self, piece: usize, bytes: &[u8]) -> bool {
        let (before, own) = {
            let list = &self.held.holding.borrow().list;
            (piece.checked_sub(1).and_then(|before| list.get(before)).copied(), list.get(piece).copied())
        };
        bytes.len() as u64 == list::span(self.blob, piece).1
            && own == Some(list::entry(self.blob, piece, before, bytes))
    }

    /// Writes a piece if it fits the list, and returns whether it does.
    ///
    /// # Errors
    /// The disk is full, or fails.
    pub async fn store(self: &Arc<Self>, piece: usize, bytes: Vec<u8>) -> io::Result<bool> {
        let partial = Arc::clone(self);
        let store = move || {
            if !partial.fits(piece, &bytes) {
                return Ok(false);
            }
            let (offset, length) = list::span(partial.blob, piece);
            Reserve::new(&partial.pieces.folder, FREE_BYTES_MIN).take(length)?;
            partial.file.write_all_at(&bytes, offset)?;
            if (partial.written.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(UNFLUSHED_MAX) {
                partial.file.sync_data()?;
            }
            Ok(true)
        };
        self.pieces.work(store).await
    }

    /// Whether the file has this piece as the list describes it.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn check(self: &Arc<Self>, piece: usize) -> io::Result<bool> {
        let partial = Arc::clone(self);
        let check = move || Ok(partial.fits(piece, &read(&partial.file, list::span(partial.blob, piece))?));
        self.pieces.work(check).await
    }

    /// Moves the file into the store. Blocks.
    ///
    /// # Errors
    /// Not all pieces are verified, or the disk fails.
    pub fn finish(&self, blobs: &BlobStore) -> io::Result<()> {
        let is_complete = {
            let holding = self.held.holding.borrow();
            holding.pieces.len() == list::count(self.blob) && holding.list.last() == Some(&self.blob.digest)
        };
        if !is_complete {
            return Err(io::Error::other("the copy is not complete"));
        }
        blobs.keep(self.blob.digest, &self.pieces.path(self.blob.digest)).map_err(io::Error::other)?;
        self.held.holding.send_modify(|holding| holding.is_whole = true);
        self.pieces.of_whole(self.blob, || Arc::clone(&self.held));
        Ok(())
    }

    /// Removes the file after an error of the disk. It may fill the disk, or have a block that fails each
    /// later copy. After a failed flush it may also read as right, while the disk has other bytes. Blocks.
    pub fn remove(&self) {
        let path = self.pieces.path(self.blob.digest);
        if is_at(&self.file, &path) {
            fs::remove_file(path).ok();
        }
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        ignore_poison(self.pieces.growing.lock()).remove(&self.blob);
        self.held.holding.send_modify(|holding| holding.has_ended = !holding.is_whole);
        if self.lacks_bytes() == self.blob.size_bytes {
            self.remove();
        }
        // A child process may hold a copy of the descriptor until its exec.
        self.file.unlock().ok();
    }
}

/// Whoever had the lock before may have moved or removed the file.
fn is_at(file: &File, path: &Path) -> bool {
    matches!((file.metadata(), fs::metadata(path)), (Ok(open), Ok(named)) if open.ino() == named.ino())
}

impl Pieces {
    /// The partial files that no copy uses. Each is locked until its item is dropped. Blocks.
    fn idle(&self) -> impl Iterator<Item = (Digest, File)> {
        let open = |entry: fs::DirEntry| {
            let digest: Digest = format!("sha256:{}", entry.file_name().to_str()?).parse().ok()?;
            let file = File::open(entry.path()).ok()?;
            file.try_lock().ok()?;
            is_at(&file, &entry.path()).then_some((digest, file))
        };
        fs::read_dir(&self.folder).into_iter().flatten().flatten().filter_map(open)
    }

    /// The bytes that the partial files take which no copy uses. Blocks.
    pub fn idle_bytes(&self) -> u64 {
        self.idle().map(|(_, file)| taken_bytes(&file)).fold(0, u64::saturating_add)
    }

    /// Removes the partial files that no copy uses, if that frees at least `bytes`. Blocks.
    pub fn free(&self, bytes: u64) {
        if (1..=self.idle_bytes()).contains(&bytes) {
            self.sweep(|_| Duration::ZERO);
        }
    }

    /// Removes the partial files that no copy uses and that have not grown for as long as `stays` returns.
    /// Returns their number. Blocks.
    pub fn sweep(&self, stays: impl Fn(Digest) -> Duration) -> usize {
        let remove = |(digest, file): (Digest, File)| {
            // A file from the future was written while the clock was ahead.
            let age = file.metadata().ok()?.modified().ok()?.elapsed().unwrap_or(Duration::MAX);
            (age >= stays(digest)).then(|| fs::remove_file(self.path(digest)).ok())?
        };
        self.idle().filter_map(remove).count()
    }
}

fn taken_bytes(file: &File) -> u64 {
    file.metadata().map_or(0, |found| found.blocks().saturating_mul(512))
}
