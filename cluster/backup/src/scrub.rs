//! Finds damaged files. A backup does not notice them, because it stores no data that the index lists.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU32;

use rayon::prelude::*;
use rustic_core::repofile::{IndexFile, IndexId};
use rustic_core::{FileType, Id};

use crate::cipher::digest;
use crate::error::unless_damaged;
use crate::repository::workers;
use crate::session::{Access, Engine, Session};
use crate::{Error, Progress, Repository, backend};

/// No pack is smaller, because each blob and the header have a nonce and a tag.
const PACK_BYTES_MIN: u32 = 64;

/// A pack or a file of the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredFile {
    pub(crate) is_pack: bool,
    pub(crate) id: Id,
}

impl StoredFile {
    pub(crate) fn pack(id: Id) -> Self {
        Self { is_pack: true, id }
    }
}

/// Its path in the repository.
impl fmt::Display for StoredFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&backend::path(if self.is_pack { FileType::Pack } else { FileType::Index }, &self.id))
    }
}

impl Repository {
    /// Returns the files that are missing or have changed. It reads the index, and one of `parts` parts of
    /// the packs. That many consecutive values of `turn` cover all packs.
    pub fn scrub(
        &self,
        turn: u32,
        parts: NonZeroU32,
        progress: &Progress,
    ) -> Result<BTreeSet<StoredFile>, Error> {
        let (session, engine) = self.begin(Access::Read)?;
        let Survey { mut packs, mut damaged } = survey(&session, &engine)?;
        packs.retain(|(id, _)| id.as_u32() % parts == turn % parts);
        progress.expect(packs.iter().map(|(_, bytes)| u64::from(*bytes)).sum());
        let check = |(id, bytes): (Id, u32)| {
            let content = self.store.read(&StoredFile::pack(id).to_string())?;
            progress.advance(bytes.into());
            Ok(content.is_none_or(|content| digest(&content) != id).then_some(StoredFile::pack(id)))
        };
        let checked: Result<Vec<_>, Error> =
            workers()?.install(|| packs.into_par_iter().map(check).collect());
        damaged.extend(checked?.into_iter().flatten());
        Ok(damaged)
    }
}

pub struct Survey {
    /// All packs with their sizes.
    pub packs: Vec<(Id, u32)>,
    /// The damage that shows without reading a pack.
    pub damaged: BTreeSet<StoredFile>,
}

pub fn survey(session: &Session, engine: &Engine) -> Result<Survey, Error> {
    let (mut damaged, mut sizes) = (BTreeSet::new(), BTreeMap::new());
    // A running backup writes its packs before their index, so the index is listed first.
    for (id, _) in backend::list(&session.store, FileType::Index)? {
        match unless_damaged(session.step("read the index", engine.get_file(&IndexId::from(id))))? {
            Some(IndexFile { packs, .. }) => {
                sizes.extend(packs.iter().map(|pack| (pack.id.into_inner(), pack.pack_size())));
            }
            None => damaged.extend([StoredFile { is_pack: false, id }]),
        }
    }
    let packs = backend::list(&session.store, FileType::Pack)?;
    for (id, bytes) in &packs {
        if sizes.remove(id).map_or(*bytes < PACK_BYTES_MIN, |expected| expected != *bytes) {
            damaged.insert(StoredFile::pack(*id));
        }
    }
    damaged.extend(sizes.into_keys().map(StoredFile::pack));
    Ok(Survey { packs, damaged })
}
