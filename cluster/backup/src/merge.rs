//! Merges the small files of the index. Each backup with new data adds one, and every call reads them all.

use std::collections::BTreeSet;
use std::time::Duration;

use rayon::prelude::*;
use rustic_core::repofile::{IndexFile, IndexId};
use rustic_core::{FileType, Id};

use crate::packer::INDEX_BLOBS;
use crate::repository::workers;
use crate::session::Access;
use crate::{Error, Repository, backend};

/// A file with about 6,000 blobs has this size.
const SMALL_BYTES: u32 = 256 << 10;
/// Fewer small files stay as they are.
const SMALL_FILES_MAX: usize = 16;

impl Repository {
    fn small_index_files(&self) -> Result<Vec<Id>, Error> {
        let all = backend::list(&self.store, FileType::Index)?.into_iter();
        Ok(all.filter(|(_, bytes)| *bytes < SMALL_BYTES).map(|(id, _)| id).collect())
    }

    /// Merges the small files if there are many. Other programs fail if a file of the index vanishes, so this
    /// needs an exclusive lock. It does not wait for that.
    pub(crate) fn merge_index(&self) -> Result<(), Error> {
        if self.small_index_files()?.len() <= SMALL_FILES_MAX {
            return Ok(());
        }
        let (session, engine) = self.clone().waiting_for_locks(Duration::ZERO).begin(Access::Delete)?;
        if !self.inspect(&session, &engine)?.damaged.is_empty() {
            return Ok(());
        }
        let (mut merged, mut sources, mut blobs) = (IndexFile::default(), Vec::new(), 0);
        // An interrupted merge leaves packs in two files.
        let mut seen = BTreeSet::new();
        let mut files = self.small_index_files()?.into_iter().peekable();
        while let Some(id) = files.next() {
            let file: IndexFile = session.step("read the index", engine.get_file(&IndexId::from(id)))?;
            blobs += file.packs.iter().map(|pack| pack.blobs.len()).sum::<usize>();
            merged.packs.extend(file.packs.into_iter().filter(|pack| seen.insert(pack.id)));
            merged.packs_to_delete.extend(file.packs_to_delete);
            sources.push(id);
            if blobs < INDEX_BLOBS && files.peek().is_some() {
                continue;
            }
            let sealed = self.cipher.seal_file(&std::mem::take(&mut merged), engine.config().version > 1)?;
            session.backend.add_file(FileType::Index, sealed)?;
            let delete = |id: Id| {
                session.backend.confirm()?;
                self.store.delete(&backend::path(FileType::Index, &id))
            };
            workers()?.install(|| sources.par_drain(..).try_for_each(delete))?;
            blobs = 0;
        }
        Ok(())
    }
}
