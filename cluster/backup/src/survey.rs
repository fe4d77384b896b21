//! Compares the index with the list of packs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use rayon::prelude::*;
use rustic_core::repofile::{IndexFile, IndexId};
use rustic_core::{FileType, Id};

use crate::error::unless_damaged;
use crate::folder::Listed;
use crate::repository::workers;
use crate::session::{Engine, Session};
use crate::{Error, backend};

/// No pack is smaller, because each blob and the header have a nonce and a tag.
const PACK_BYTES_MIN: u32 = 64;

/// A file that can be repaired. It is displayed as its path in the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoredFile {
    /// The configuration.
    Config,
    /// A file of the index.
    Index(Id),
    /// A pack.
    Pack(Id),
}

impl StoredFile {
    pub(crate) fn id(&self) -> Option<Id> {
        match self {
            Self::Config => None,
            Self::Index(id) | Self::Pack(id) => Some(*id),
        }
    }
}

impl fmt::Display for StoredFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self {
            Self::Config => FileType::Config,
            Self::Index(_) => FileType::Index,
            Self::Pack(_) => FileType::Pack,
        };
        f.write_str(&backend::path(kind, &self.id().unwrap_or_default()))
    }
}

#[derive(Default)]
pub struct Survey {
    /// All packs with their sizes.
    pub packs: Vec<(Id, u32)>,
    /// The damage that shows without reading a pack.
    pub damaged: BTreeSet<StoredFile>,
    /// The packs that no intact file of the index lists.
    pub unindexed: Vec<(Id, u32)>,
    /// The packs that may have been written to since they were indexed, by their files of the index.
    pub touched: BTreeMap<Id, Vec<(Id, u32)>>,
}

pub fn survey(session: &Session, engine: &Engine) -> Result<Survey, Error> {
    let (mut found, mut indexed) = (Survey::default(), BTreeMap::new());
    // A running backup writes its packs before their index, so the index is listed first.
    let index_files = session.store.list(backend::folder(FileType::Index))?;
    let sizes = |index: IndexFile| Vec::from_iter(index.packs.iter().map(|it| (it.id, it.pack_size())));
    let read = |file: &Listed| {
        let index = session.step("read the index", engine.get_file(&IndexId::from(file.id)));
        unless_damaged(index.map(sizes))
    };
    let read: Result<Vec<_>, _> = workers()?.install(|| index_files.par_iter().map(read).collect());
    for (file, packs) in index_files.iter().zip(read?) {
        match packs {
            Some(packs) => indexed.extend(packs.iter().map(|(id, bytes)| (id.into_inner(), (*bytes, file)))),
            None => found.damaged.extend([StoredFile::Index(file.id)]),
        }
    }
    for pack in session.store.list(backend::folder(FileType::Pack))? {
        let (id, bytes) = (pack.id, backend::size(pack.bytes));
        found.packs.push((id, bytes));
        match indexed.remove(&id) {
            None if bytes >= PACK_BYTES_MIN => found.unindexed.push((id, bytes)),
            Some((expected, index)) if expected == bytes => {
                // Clocks are coarse, so a change can have the same time as the index.
                if pack.times.iter().zip(&index.times).any(|(own, of_index)| own >= of_index) {
                    found.touched.entry(index.id).or_default().push((id, bytes));
                }
            }
            _ => found.damaged.extend([StoredFile::Pack(id)]),
        }
    }
    found.damaged.extend(indexed.into_keys().map(StoredFile::Pack));
    Ok(found)
}
