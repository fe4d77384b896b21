//! Content as pieces, which can be verified and passed on one by one. `raft/peer/pieces` sends them.
//!
//! * [`list`]: the hashes by which pieces are verified
//! * `partial`: the file of a copy that is not complete

pub mod list;
mod partial;

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use blixard_agent_api::{BlobRef, Digest};
use blixard_util::locks::ignore_poison;
use tokio::sync::Semaphore;

pub use self::partial::Partial;
use crate::watch;

/// Most lists of whole files that stay in memory. One takes 40 KiB for each GiB of content.
const LISTS_MAX: usize = 32;
/// Most pieces that are hashed or written at once, so that processors and the disk stay free for the log.
const WORKERS: usize = 3;

/// What this node has of some content. Both lists only grow.
#[derive(Debug, Default)]
pub struct Holding {
    /// The beginning of the [`list`].
    pub list: Vec<Digest>,
    /// The pieces that can be sent, in the order in which they became known.
    pub pieces: Vec<usize>,
    /// The whole file is here, even if its list is not complete yet.
    pub is_whole: bool,
    /// The copy to this node was given up.
    pub has_ended: bool,
    /// The whole file has another digest. This is the time of its last change, by which a repair is noticed.
    damaged: Option<SystemTime>,
}

/// A [`Holding`] that connections follow.
pub struct Held {
    /// The present state.
    pub holding: watch::Sender<Holding>,
    /// Held by the connection that extends the list of a whole file.
    hashing: tokio::sync::Mutex<()>,
}

impl Held {
    fn new(is_whole: bool) -> Arc<Self> {
        let holding = watch::Sender::new(Holding { is_whole, ..Holding::default() });
        Arc::new(Self { holding, hashing: tokio::sync::Mutex::default() })
    }
}

/// The partial files of a store, and the lists of its whole files.
pub struct Pieces {
    folder: PathBuf,
    /// The list that was used last comes first.
    whole: Mutex<VecDeque<(BlobRef, Arc<Held>)>>,
    growing: Mutex<BTreeMap<BlobRef, Arc<Held>>>,
    workers: Arc<Semaphore>,
}

impl Pieces {
    /// Keeps partial files in `folder`.
    pub(super) fn new(folder: PathBuf) -> Self {
        let workers = Arc::new(Semaphore::new(WORKERS));
        Self { folder, whole: Mutex::default(), growing: Mutex::default(), workers }
    }

    /// Runs work on one piece, on a thread that may block.
    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let place = Arc::clone(&self.workers).acquire_owned().await.map_err(io::Error::other)?;
        let done = tokio::task::spawn_blocking(move || {
            let _place = place;
            work()
        });
        done.await.map_err(io::Error::other)?
    }

    /// What is known about a whole file. `new` is used if nothing is.
    fn of_whole(&self, blob: BlobRef, new: impl FnOnce() -> Arc<Held>) -> Arc<Held> {
        let mut whole = ignore_poison(self.whole.lock());
        let known = whole.iter().position(|(known, _)| *known == blob).and_then(|at| whole.remove(at));
        let held = known.map_or_else(new, |(_, held)| held);
        whole.push_front((blob, Arc::clone(&held)));
        whole.truncate(LISTS_MAX);
        held
    }

    /// Forgets the list of a file that is replaced.
    pub(super) fn forget(&self, digest: Digest) {
        ignore_poison(self.whole.lock()).retain(|(known, _)| known.digest != digest);
    }

    /// Opens content for another member: the `whole` file if there is one, or else a copy under way. Blocks.
    pub fn source(self: &Arc<Self>, blob: BlobRef, whole: Option<File>) -> Option<Source> {
        let fits = |file: &File| file.metadata().is_ok_and(|found| found.len() == blob.size_bytes);
        let (file, held) = match whole.filter(fits) {
            Some(file) => {
                let damaged = self.of_whole(blob, || Held::new(true)).holding.borrow().damaged;
                if damaged.is_some() && damaged != modified(&file) {
                    self.forget(blob.digest);
                }
                (file, self.of_whole(blob, || Held::new(true)))
            }
            None => {
                let held = ignore_poison(self.growing.lock()).get(&blob).cloned();
                // Otherwise nodes would wait for each other when nobody has the content.
                let held = held.filter(|held| !held.holding.borrow().list.is_empty())?;
                (File::open(self.path(blob.digest)).ok()?, held)
            }
        };
        Some(Source { blob, file: Arc::new(file), held, pieces: Arc::clone(self) })
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.folder.join(digest.hex())
    }
}

/// Content that is sent to another member.
pub struct Source {
    blob: BlobRef,
    file: Arc<File>,
    /// What this node has of it.
    pub held: Arc<Held>,
    pieces: Arc<Pieces>,
}

impl Source {
    /// Reads at most `most` bytes, but not beyond the end of a piece: the next one may be missing.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn read(&self, offset: u64, most: u64) -> io::Result<Vec<u8>> {
        let of_piece = list::PIECE_BYTES - offset % list::PIECE_BYTES;
        let length = most.min(of_piece).min(self.blob.size_bytes.saturating_sub(offset));
        let file = Arc::clone(&self.file);
        tokio::task::spawn_blocking(move || read(&file, (offset, length))).await.map_err(io::Error::other)?
    }

    /// Completes the list of a whole file. Each piece can be sent as soon as it has its entry. If this is
    /// cancelled, the next call continues.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn complete_list(&self) -> io::Result<()> {
        let blob = self.blob;
        if !self.held.holding.borrow().is_whole {
            return Ok(());
        }
        let _turn = self.held.hashing.lock().await;
        loop {
            let (piece, before) = {
                let holding = self.held.holding.borrow();
                (holding.list.len(), holding.list.last().copied())
            };
            if piece >= list::count(blob) {
                return Ok(());
            }
            let file = Arc::clone(&self.file);
            let hash = move || Ok(list::entry(blob, piece, before, &read(&file, list::span(blob, piece))?));
            let entry = self.pieces.work(hash).await?;
            // The wrong list stays, so that later receivers refuse it before they take any piece.
            let mut damaged = None;
            if piece + 1 == list::count(blob) && entry != blob.digest {
                tracing::warn!(digest = %blob.digest, "this node's copy is damaged, so others refuse it");
                damaged = modified(&self.file);
            }
            self.held.holding.send_modify(|holding| {
                holding.damaged = damaged;
                holding.list.push(entry);
                holding.pieces.push(piece);
            });
        }
    }
}

fn modified(file: &File) -> Option<SystemTime> {
    file.metadata().and_then(|found| found.modified()).ok()
}

fn read(file: &File, (offset, length): (u64, u64)) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}
