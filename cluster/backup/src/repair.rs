//! Takes damaged data out of the index, so that the next backup stores it again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile};
use rustic_core::{Id, RepairIndexOptions};

use crate::cipher::{Cipher, digest, sha256};
use crate::session::{Access, Engine, Session};
use crate::survey::survey;
use crate::{BackupId, Error, Repository, StoredFile};

/// Damaged files are moved to this folder. An expert may still recover something from them.
const DAMAGED: &str = "damaged";

impl Repository {
    /// Saves what is intact in these files, and sets them aside. Returns all backups that lack data. After an
    /// interruption it must be repeated.
    pub fn repair(&self, files: &BTreeSet<StoredFile>) -> Result<Vec<BackupId>, Error> {
        let (session, engine) = self.begin(Access::Delete)?;
        if let Some(config) = &self.spare_config {
            self.store.write(&StoredFile::Config.to_string(), vec![config.clone()])?;
        }
        // rustic_core can panic on a pack that was cut off, so none of these may remain.
        let mut files = files.clone();
        files.extend(survey(&session, &engine)?.damaged);
        for file in files.iter().filter(|file| matches!(file, StoredFile::Index(_))) {
            if self.read_if_damaged(file)?.is_some() {
                self.set_aside(&session, file)?;
            }
        }
        for (id, blobs) in blobs_of(&session, &engine, &files)? {
            let Some(content) = self.read_if_damaged(&StoredFile::Pack(id))? else { continue };
            if let Some(pack) = repack(&self.cipher, &content, &blobs)? {
                self.store.write(&StoredFile::Pack(digest(&pack)).to_string(), vec![pack.into()])?;
            }
            self.set_aside(&session, &StoredFile::Pack(id))?;
        }
        // This adds the packs that the index lacks, and removes those that do not exist.
        session.step("rebuild the index", engine.repair_index(&RepairIndexOptions::default(), false))?;
        self.incomplete(&session, &session.index(engine)?)
    }

    /// The first read may have been wrong, or the operator may have put back a copy since.
    fn read_if_damaged(&self, file: &StoredFile) -> Result<Option<Bytes>, Error> {
        Ok(self.store.read(&file.to_string())?.filter(|content| Some(digest(content)) != file.id()))
    }

    fn set_aside(&self, session: &Session, file: &StoredFile) -> Result<(), Error> {
        session.backend.confirm()?;
        self.store.rename(&file.to_string(), &format!("{DAMAGED}/{file}"))
    }
}

/// What the index lists for the packs among these files.
fn blobs_of(
    session: &Session,
    engine: &Engine,
    files: &BTreeSet<StoredFile>,
) -> Result<BTreeMap<Id, Vec<IndexBlob>>, Error> {
    let packs = files.iter().filter(|file| matches!(file, StoredFile::Pack(_))).filter_map(StoredFile::id);
    let mut found: BTreeMap<_, _> = packs.map(|id| (id, Vec::new())).collect();
    for index in session.step("read the index", engine.stream_files::<IndexFile>())? {
        for pack in session.step("read the index", index)?.1.packs {
            found.entry(pack.id.into_inner()).and_modify(|blobs| *blobs = pack.blobs);
        }
    }
    Ok(found)
}

/// A pack with the intact blobs of a damaged one, if there are any.
fn repack(cipher: &Cipher, damaged: &[u8], blobs: &[IndexBlob]) -> Result<Option<Vec<u8>>, Error> {
    let (mut pack, mut header) = (Vec::new(), Vec::new());
    for IndexBlob { id, tpe, location } in blobs {
        let sealed =
            damaged.get(location.offset as usize..).and_then(|rest| rest.get(..location.length as usize));
        let plain = sealed.and_then(|sealed| cipher.open_blob(sealed, id, location.uncompressed_length));
        let Some((sealed, plain)) = sealed.zip(plain) else { continue };
        pack.extend_from_slice(sealed);
        // The section "Pack Format" of restic's design document defines these entries.
        header.push(u8::from(*tpe == BlobType::Tree) + 2 * u8::from(location.uncompressed_length.is_some()));
        header.extend(location.length.to_le_bytes());
        header.extend(location.uncompressed_length.iter().flat_map(|bytes| bytes.get().to_le_bytes()));
        header.extend(sha256(&plain));
    }
    if pack.is_empty() {
        return Ok(None);
    }
    let header = cipher.seal(&header)?;
    let length =
        u32::try_from(header.len()).map_err(|_| Error::Damaged("a pack has too many blobs".into()))?;
    pack.extend(header.into_iter().chain(length.to_le_bytes()));
    Ok(Some(pack))
}
