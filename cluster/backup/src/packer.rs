//! Turns blobs into packs, and packs into files of the index. Many threads add blobs at once.
//!
//! rustic_core's own packer is private. It knows only the blobs of one snapshot, so the index would have to
//! be read again for the next one.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use rustic_core::repofile::BlobType;
use rustic_core::{DataId, FileType, Id, TreeId};
use serde::Serialize;

use crate::cipher::{self, Cipher, digest};
use crate::compare::is_same;
use crate::pack::{Blob, NewPack, PACK_BYTES};
use crate::session::{Indexed, Session};
use crate::{Error, backend};

/// A file of the index is written once it has this many blobs, as in restic.
pub const INDEX_BLOBS: usize = 50_000;
/// It is also written after this time, so that the next backup can use the packs of an interrupted one.
const INDEX_TIME: Duration = Duration::from_mins(5);
/// Most blobs of a pack. restic limits the size of the header.
const PACK_BLOBS_MAX: usize = 10_000;

#[derive(Default, Serialize)]
struct NewIndex {
    packs: Vec<IndexedPack>,
}

#[derive(Serialize)]
struct IndexedPack {
    id: Id,
    blobs: Vec<Blob>,
}

/// What is not completely stored yet.
#[derive(Default)]
struct Open {
    data: NewPack,
    trees: NewPack,
    index: NewIndex,
    /// When the first pack of `index` was written.
    since: Option<Instant>,
    added_bytes: u64,
}

/// Writes to a repository while it holds a shared lock.
pub struct Packer {
    pub session: Session,
    pub engine: Indexed,
    cipher: Cipher,
    /// The blobs that were added since `engine` has read the index, and whether each is a tree.
    added: Mutex<BTreeSet<(bool, Id)>>,
    open: Mutex<Open>,
}

impl Packer {
    pub fn new(session: Session, engine: Indexed, cipher: Cipher) -> Self {
        Self { session, engine, cipher, added: Mutex::default(), open: Mutex::default() }
    }

    /// The first version of the format has no compression.
    pub fn compresses(&self) -> bool {
        self.engine.config().version > 1
    }

    /// Stores a blob, unless the repository has it.
    pub fn add(&self, kind: BlobType, plain: &[u8]) -> Result<Id, Error> {
        let (id, is_tree) = (digest(plain), kind == BlobType::Tree);
        let is_indexed = match kind {
            BlobType::Tree => self.engine.get_index_entry(&TreeId::from(id)).is_ok(),
            BlobType::Data => self.engine.get_index_entry(&DataId::from(id)).is_ok(),
        };
        if is_indexed || !ignore_poison(self.added.lock()).insert((is_tree, id)) {
            return Ok(id);
        }
        let (sealed, uncompressed) = self.seal(is_tree, plain)?;
        let full = {
            let mut open = ignore_poison(self.open.lock());
            open.added_bytes += sealed.len() as u64;
            let pack = if is_tree { &mut open.trees } else { &mut open.data };
            pack.add(id, kind, &sealed, uncompressed)?;
            let is_full = pack.bytes() >= PACK_BYTES as usize || pack.count() >= PACK_BLOBS_MAX;
            is_full.then(|| std::mem::take(pack))
        };
        full.map_or(Ok(()), |pack| self.upload(pack)).map(|()| id)
    }

    fn seal(&self, is_tree: bool, plain: &[u8]) -> Result<(Vec<u8>, Option<NonZeroU32>), Error> {
        // A prune of restic would rewrite the packs of uncompressed trees.
        let is_worth = |packed: &Vec<u8>| is_tree || packed.len() < plain.len();
        let packed = self.compresses().then(|| cipher::compress(plain)).transpose()?.filter(is_worth);
        let bytes = u32::try_from(plain.len()).map_err(|_| Error::Invalid("a blob is too large".into()))?;
        let uncompressed = NonZeroU32::new(bytes).filter(|_| packed.is_some());
        let sealed = self.cipher.seal(packed.as_deref().unwrap_or(plain))?;
        // Like restic, this guards against faulty memory. All later backups would rely on the blob.
        if !self.cipher.unpack(&sealed, uncompressed).is_some_and(|again| is_same(&again, plain)) {
            return Err(Error::Invalid(
                "data has changed while it was packed; test the host's memory".into(),
            ));
        }
        Ok((sealed, uncompressed))
    }

    fn upload(&self, pack: NewPack) -> Result<(), Error> {
        let Some((content, blobs)) = pack.finish(&self.cipher)? else { return Ok(()) };
        let id = digest(&content);
        self.session.backend.begin_upload(backend::path(FileType::Pack, &id), vec![content.into()])?;
        let mut open = ignore_poison(self.open.lock());
        open.since.get_or_insert_with(Instant::now);
        open.index.packs.push(IndexedPack { id, blobs });
        Ok(())
    }

    /// Writes a file of the index if one is due. No other thread may add blobs meanwhile.
    pub fn index_if_due(&self) -> Result<(), Error> {
        let open = ignore_poison(self.open.lock());
        let blobs: usize = open.index.packs.iter().map(|pack| pack.blobs.len()).sum();
        let is_due = blobs >= INDEX_BLOBS || open.since.is_some_and(|since| since.elapsed() >= INDEX_TIME);
        drop(open);
        if is_due { self.write_index() } else { Ok(()) }
    }

    fn write_index(&self) -> Result<(), Error> {
        let mut open = ignore_poison(self.open.lock());
        if open.since.take().is_none() {
            return Ok(());
        }
        let sealed = self.cipher.seal_file(&std::mem::take(&mut open.index), self.compresses())?;
        self.session.backend.add_file(FileType::Index, sealed).map(drop)
    }

    /// Stores and indexes all blobs. Returns how many bytes were added since the last call.
    pub fn flush(&self) -> Result<u64, Error> {
        let mut open = ignore_poison(self.open.lock());
        let packs = [std::mem::take(&mut open.data), std::mem::take(&mut open.trees)];
        let added_bytes = std::mem::take(&mut open.added_bytes);
        drop(open);
        packs.into_iter().try_for_each(|pack| self.upload(pack))?;
        self.write_index().map(|()| added_bytes)
    }
}

impl Drop for Packer {
    fn drop(&mut self) {
        // The lock must outlast the uploads.
        self.session.backend.settle().ok();
    }
}
