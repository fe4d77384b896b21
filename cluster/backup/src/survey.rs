//! Compares the index with the list of packs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use rustic_core::repofile::{IndexFile, IndexId};
use rustic_core::{FileType, Id};

use crate::error::unless_damaged;
use crate::session::{Engine, Indexed, Session};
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
            None => damaged.extend([StoredFile::Index(id)]),
        }
    }
    let packs = backend::list(&session.store, FileType::Pack)?;
    for (id, bytes) in &packs {
        if sizes.remove(id).map_or(*bytes < PACK_BYTES_MIN, |expected| expected != *bytes) {
            damaged.insert(StoredFile::Pack(*id));
        }
    }
    damaged.extend(sizes.into_keys().map(StoredFile::Pack));
    Ok(Survey { packs, damaged })
}

impl Session {
    /// Reads the index. It leaves out packs that are missing or cut off, so a backup stores their data again.
    /// Instead of a damaged file of the index, it reads the headers of the packs.
    pub fn index(&self, engine: Engine) -> Result<Indexed, Error> {
        let damaged = survey(self, &engine)?.damaged;
        if damaged.is_empty() {
            return self.step("read the index", engine.to_indexed());
        }
        self.backend.hide(damaged.iter().filter_map(StoredFile::id).collect());
        self.step("read the index", engine.to_indexed_checked())
    }
}
