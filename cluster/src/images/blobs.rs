//! Stores content by digest in a folder of this node, one file per blob. A file of the same name in another
//! folder records since when the blob has not been needed. What the agent has is read from there.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_agent_api::{BlobRef, Digest, reserve};
use blixard_registry::Cache;
use blixard_util::locks::ignore_poison;
use ring::digest::{Context, SHA256};

use super::pieces::Pieces;
use super::tasks::Tasks;

/// Bytes that are read at once.
const PART_BYTES: usize = 256 << 10;

/// Errors of the store.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// A folder of the store cannot be used.
    #[error("cannot use the folder {path}")]
    Folder {
        /// The folder.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// This node does not have the content.
    #[error("content {digest} is not on this node")]
    Missing {
        /// Digest of the content.
        digest: Digest,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The content cannot be stored.
    #[error("cannot store content {digest}")]
    Keep {
        /// Digest of the content.
        digest: Digest,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
}

/// A store of this host that also has content.
pub trait OtherStore: Send + Sync {
    /// What it has.
    fn list(&self) -> Vec<BlobRef>;
    /// Opens content. Blocks.
    ///
    /// # Errors
    /// It does not have the content, or does not answer.
    fn open(&self, digest: Digest) -> io::Result<File>;
}

/// Shares the work of callers that fetch the same content.
pub type Fetches = Tasks<Digest, (), Arc<io::Error>>;

/// The content store. Clones share the same store.
#[derive(Clone)]
pub struct BlobStore {
    blobs: Arc<Path>,
    /// Folder with an empty file for each blob that is not needed. The age of the file shows for how long.
    unneeded: Arc<Path>,
    spool: Arc<Path>,
    layers: Cache,
    /// Content that some record has named. When no record does any more, the cluster has agreed on that, so
    /// the content can be removed at once.
    named: Arc<Mutex<BTreeSet<Digest>>>,
    other: Option<Arc<dyn OtherStore>>,
    fetches: Arc<Fetches>,
    pieces: Arc<Pieces>,
}

impl BlobStore {
    /// Opens the store below `folder`, and removes what interrupted uploads have left there.
    ///
    /// # Errors
    /// [`BlobError::Folder`].
    pub fn open_at(folder: &Path) -> Result<Self, BlobError> {
        let [blobs, unneeded, spool, layers, partial] =
            ["blobs", "unneeded", "spool", "layers", "partial"].map(|name| folder.join(name));
        let wrong = |path: &Path| {
            let path = path.to_owned();
            move |source| BlobError::Folder { path, source }
        };
        fs::create_dir_all(&blobs).map_err(wrong(&blobs))?;
        fs::create_dir_all(&unneeded).map_err(wrong(&unneeded))?;
        fs::create_dir_all(&partial).map_err(wrong(&partial))?;
        match fs::remove_dir_all(&spool) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(wrong(&spool)(error)),
            // The node must also start on a full disk.
            _ => reserve::write(folder, || fs::create_dir_all(&spool)).map_err(wrong(&spool))?,
        }
        let (blobs, unneeded, spool) = (blobs.into(), unneeded.into(), spool.into());
        let layers = Cache::open(&layers).map_err(wrong(&layers))?;
        Ok(Self {
            blobs,
            unneeded,
            spool,
            layers,
            named: Arc::default(),
            other: None,
            fetches: Arc::default(),
            pieces: Arc::new(Pieces::new(partial)),
        })
    }

    /// Also reads content from `other`.
    #[must_use]
    pub fn beside(self, other: Arc<dyn OtherStore>) -> Self {
        Self { other: Some(other), ..self }
    }

    /// The transfers of content to this store.
    pub fn fetches(&self) -> &Fetches {
        &self.fetches
    }

    /// The copies that are not complete, and the pieces for other members.
    pub fn pieces(&self) -> &Arc<Pieces> {
        &self.pieces
    }

    fn named(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        ignore_poison(self.named.lock())
    }

    /// Notes that a record names this content, or did until now.
    pub fn note_named(&self, digests: impl IntoIterator<Item = Digest>) {
        self.named().extend(digests);
    }

    /// Returns true if a record named this content until now, and forgets that.
    pub fn take_named(&self, digest: Digest) -> bool {
        self.named().remove(&digest)
    }

    /// Folder for unfinished content, on the same file system as the store.
    pub fn spool(&self) -> &Path {
        &self.spool
    }

    /// The cache of pulls, on the same file system as the store.
    pub fn layers(&self) -> &Cache {
        &self.layers
    }

    /// Evicts cached layers if that gives the file system `bytes` free bytes. Also removes the remains of
    /// interrupted copies if that is needed and enough.
    pub async fn make_room(&self, bytes: u64) {
        let lacks = move |store: &Self| store.free_bytes().map_or(0, |free| bytes.saturating_sub(free));
        if lacks(self) > 0 {
            let store = self.clone();
            let evicted = tokio::task::spawn_blocking(move || {
                store.layers.make_room(bytes);
                if lacks(&store) > 0 {
                    store.layers.make_room(bytes.saturating_sub(store.pieces.idle_bytes()));
                    store.pieces.free(lacks(&store));
                }
            });
            evicted.await.ok();
        }
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    /// Opens the content, here or in the other store. Blocks.
    ///
    /// # Errors
    /// [`BlobError::Missing`].
    pub fn open(&self, digest: Digest) -> Result<File, BlobError> {
        let own = self.open_own(digest);
        match &self.other {
            Some(other) if own.is_err() => {
                other.open(digest).map_err(|source| BlobError::Missing { digest, source })
            }
            _ => own,
        }
    }

    /// Opens this store's own copy.
    ///
    /// # Errors
    /// [`BlobError::Missing`].
    pub fn open_own(&self, digest: Digest) -> Result<File, BlobError> {
        File::open(self.path(digest)).map_err(|source| BlobError::Missing { digest, source })
    }

    /// Whether the content is here or in the other store.
    pub fn has(&self, digest: Digest) -> bool {
        self.has_own(digest) || self.other_has(digest)
    }

    /// Whether this store has a copy of its own.
    pub fn has_own(&self, digest: Digest) -> bool {
        self.path(digest).exists()
    }

    fn other_has(&self, digest: Digest) -> bool {
        self.others().iter().any(|blob| blob.digest == digest)
    }

    fn others(&self) -> Vec<BlobRef> {
        self.other.as_ref().map(|other| other.list()).unwrap_or_default()
    }

    /// Removes this store's own copy, because the other store has one.
    ///
    /// # Errors
    /// [`BlobError::Folder`].
    pub fn remove_own(&self, digest: Digest) -> Result<(), BlobError> {
        let wrong = |source| BlobError::Folder { path: self.blobs.to_path_buf(), source };
        forget(&self.path(digest)).and_then(|()| forget(&self.unneeded.join(digest.hex()))).map_err(wrong)
    }

    /// Does the same if the other store's copy is undamaged, which it reads for that. Returns whether that
    /// was so.
    ///
    /// # Errors
    /// [`BlobError::Folder`], or [`BlobError::Missing`] if the other copy cannot be read.
    pub fn leave_to_other(&self, digest: Digest) -> Result<bool, BlobError> {
        let Some(other) = self.other.as_ref().filter(|_| self.other_has(digest)) else { return Ok(false) };
        let found = other.open(digest).and_then(|file| hashed(file, |_| Ok(())));
        let is_intact = found.map_err(|source| BlobError::Missing { digest, source })? == digest;
        if is_intact {
            self.remove_own(digest)?;
        }
        Ok(is_intact)
    }

    /// Moves a finished file into the store, durably. The caller must have computed its digest.
    ///
    /// # Errors
    /// [`BlobError::Keep`].
    pub fn keep(&self, digest: Digest, file: &Path) -> Result<BlobRef, BlobError> {
        let keep = || -> io::Result<u64> {
            let opened = File::open(file)?;
            opened.sync_all()?;
            forget(&self.unneeded.join(digest.hex()))?;
            fs::rename(file, self.path(digest))?;
            self.pieces.forget(digest);
            File::open(&self.blobs)?.sync_all()?;
            Ok(opened.metadata()?.len())
        };
        let size_bytes = keep().map_err(|source| BlobError::Keep { digest, source })?;
        Ok(BlobRef { digest, size_bytes })
    }

    /// Removes content that has not been needed for long enough, as far as sweeps have observed. `stays`
    /// returns how long that is, or `None` for content that is needed. Returns the number of removed files.
    ///
    /// # Errors
    /// [`BlobError::Folder`].
    pub fn sweep(&self, stays: impl Fn(Digest) -> Option<Duration>) -> Result<usize, BlobError> {
        let wrong = |source| BlobError::Folder { path: self.blobs.to_path_buf(), source };
        let mut removed = 0;
        for entry in fs::read_dir(&self.blobs).map_err(wrong)? {
            let entry = entry.map_err(wrong)?;
            let digest = entry.file_name().to_str().and_then(|hex| format!("sha256:{hex}").parse().ok());
            let Some(digest) = digest else { continue };
            let mark = self.unneeded.join(entry.file_name());
            let Some(after) = stays(digest) else {
                forget(&mark).map_err(wrong)?;
                continue;
            };
            let since = fs::metadata(&mark).and_then(|mark| mark.modified()).ok();
            // A mark from the future was created while the clock was ahead.
            match since.and_then(|since| since.elapsed().ok()).or(after.is_zero().then_some(after)) {
                None => File::create(&mark).map(drop).map_err(wrong)?,
                Some(unneeded) if unneeded >= after => {
                    fs::remove_file(entry.path()).map_err(wrong)?;
                    forget(&mark).map_err(wrong)?;
                    removed += 1;
                }
                Some(_) => {}
            }
        }
        Ok(removed)
    }

    /// Returns the content that no sweep has found needed for `time`.
    ///
    /// # Errors
    /// [`BlobError::Folder`].
    pub fn unneeded_for(&self, time: Duration) -> Result<Vec<Digest>, BlobError> {
        let wrong = |source| BlobError::Folder { path: self.unneeded.to_path_buf(), source };
        let mut found = vec![];
        for entry in fs::read_dir(&self.unneeded).map_err(wrong)? {
            let entry = entry.map_err(wrong)?;
            let since = entry.metadata().and_then(|mark| mark.modified()).ok();
            if since.and_then(|since| since.elapsed().ok()).is_some_and(|unneeded| unneeded >= time) {
                let hex = entry.file_name();
                found.extend(hex.to_str().and_then(|hex| format!("sha256:{hex}").parse::<Digest>().ok()));
            }
        }
        Ok(found)
    }

    /// Returns the bytes that all content takes, here and in the other store.
    pub fn bytes(&self) -> u64 {
        let own = fs::read_dir(&self.blobs).into_iter().flatten();
        let own = own.filter_map(|entry| entry.ok()?.metadata().ok()).map(|metadata| metadata.len());
        let others = self.others().into_iter().map(|blob| blob.size_bytes);
        own.chain(others).fold(0, u64::saturating_add)
    }

    /// Returns the free bytes of the store's file system, if known.
    pub fn free_bytes(&self) -> Option<u64> {
        let found = nix::sys::statvfs::statvfs(self.blobs.as_ref()).ok()?;
        Some(found.blocks_available().saturating_mul(found.fragment_size()))
    }

    /// Returns true if less than a tenth of the file system is free.
    pub fn is_nearly_full(&self) -> bool {
        let found = nix::sys::statvfs::statvfs(self.blobs.as_ref());
        found.is_ok_and(|found| found.blocks_available() < found.blocks() / 10)
    }
}

/// Finishes a hash.
///
/// # Errors
/// Its result does not have the length of a SHA-256.
pub fn digest_of(hash: Context) -> io::Result<Digest> {
    hash.finish().as_ref().try_into().map(Digest::from_bytes).map_err(io::Error::other)
}

/// Reads all of `from`, and passes each part to `take`. Returns the digest.
///
/// # Errors
/// It cannot be read, or the error of `take`.
pub fn hashed(mut from: impl Read, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<Digest> {
    let (mut hash, mut buffer) = (Context::new(&SHA256), vec![0; PART_BYTES]);
    loop {
        let count = from.read(&mut buffer)?;
        let part = buffer.get(..count).unwrap_or_default();
        if part.is_empty() {
            return digest_of(hash);
        }
        hash.update(part);
        take(part)?;
    }
}

/// Removes a file if it is there.
fn forget(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};

    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn content_is_kept_by_digest_until_it_has_been_unused_for_long_enough() {
        const DAY: Duration = Duration::from_secs(86_400);
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::open_at(folder.path()).unwrap();
        let (kept, gone) = (Digest::from_bytes([1; 32]), Digest::from_bytes([2; 32]));
        let keep = |digest| {
            let file = store.spool().join("x");
            fs::write(&file, b"content").unwrap();
            assert_eq!(store.keep(digest, &file).unwrap().size_bytes, 7);
        };
        // Makes the last sweeps look that old.
        let wait = |digest: Digest, time| {
            let mark = File::options().write(true).open(store.unneeded.join(digest.hex())).unwrap();
            mark.set_modified(std::time::SystemTime::now() - time).unwrap();
        };
        [kept, gone].into_iter().for_each(keep);
        assert_eq!(store.bytes(), 14);
        let sweep = |needed| store.sweep(|digest| (digest != needed).then_some(DAY)).unwrap();
        assert_eq!(sweep(kept), 0, "not needed since now");
        wait(gone, DAY / 2);
        assert_eq!(sweep(kept), 0);
        wait(gone, DAY);
        assert_eq!(sweep(gone), 0, "it is needed again");
        assert_eq!(sweep(kept), 0);
        assert!(store.unneeded_for(DAY).unwrap().is_empty());
        wait(gone, DAY);
        assert_eq!(store.unneeded_for(DAY).unwrap(), [gone]);
        keep(gone);
        assert_eq!(sweep(kept), 0, "it came again");
        wait(gone, DAY);
        assert_eq!(sweep(kept), 1);
        assert!(store.open(kept).is_ok());
        assert!(matches!(store.open(gone), Err(BlobError::Missing { .. })));
        assert_eq!(store.sweep(|_| Some(Duration::ZERO)).unwrap(), 1, "at once");
    }

    /// Has one blob, with these bytes.
    struct Other(Digest, &'static [u8]);

    impl OtherStore for Other {
        fn list(&self) -> Vec<BlobRef> {
            vec![BlobRef { digest: self.0, size_bytes: 7 }]
        }

        fn open(&self, _digest: Digest) -> io::Result<File> {
            let mut file = tempfile::tempfile()?;
            file.write_all(self.1).and_then(|()| file.rewind())?;
            Ok(file)
        }
    }

    #[test]
    fn a_duplicate_is_removed_only_if_the_copy_in_the_other_store_is_undamaged() {
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::open_at(folder.path()).unwrap();
        let digest = Digest::from_bytes(Sha256::digest(b"content").into());
        let file = store.spool().join("x");
        fs::write(&file, b"content").unwrap();
        store.keep(digest, &file).unwrap();
        assert!(!store.leave_to_other(digest).unwrap(), "there is no other store");
        let damaged = store.clone().beside(Arc::new(Other(digest, b"contend")));
        assert_eq!((damaged.leave_to_other(digest).unwrap(), store.has_own(digest)), (false, true));
        let intact = store.clone().beside(Arc::new(Other(digest, b"content")));
        assert_eq!((intact.leave_to_other(digest).unwrap(), store.has_own(digest)), (true, false));
        assert!(intact.open(digest).is_ok());
    }

    #[test]
    fn remains_of_an_interrupted_upload_are_removed_at_start() {
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::open_at(folder.path()).unwrap();
        fs::write(store.spool().join("half"), b"...").unwrap();
        let store = BlobStore::open_at(folder.path()).unwrap();
        assert_eq!(fs::read_dir(store.spool()).unwrap().count(), 0);
    }
}
