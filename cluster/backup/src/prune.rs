//! Deletes data that no backup needs.

use std::collections::BTreeSet;

use rustic_core::repofile::IndexFile;
use rustic_core::{FileType, Id, LimitOption, PruneOptions};

use crate::session::{Access, Engine, Session};
use crate::survey::{Survey, survey};
use crate::{Error, Progress, Repository, StoredFile, backend};

impl Repository {
    /// Deletes data that no backup needs. It refuses while a file or a backup is known to be damaged.
    pub fn prune(&self) -> Result<(), Error> {
        match self.prune_unless_damaged()?.first() {
            Some(file) => Err(Error::Damaged(format!("{file} is missing or has changed; repair it first"))),
            None => Ok(()),
        }
    }

    /// Returns the files that must be repaired first.
    pub(crate) fn prune_unless_damaged(&self) -> Result<BTreeSet<StoredFile>, Error> {
        let (session, engine) = self.begin(Access::Delete)?;
        let Survey { mut packs, mut damaged } = survey(&session, &engine)?;
        if damaged.is_empty() {
            // rustic_core keeps any one copy of a blob, without reading it.
            let doubled = packs_with_duplicates(&session, &engine)?;
            packs.retain(|(id, _)| doubled.contains(id));
            damaged.extend(self.changed_packs(packs, &Progress::default())?);
        }
        if !damaged.is_empty() {
            return Ok(damaged);
        }
        // rustic_core can panic if it cannot read a tree.
        let engine = session.index(engine)?;
        if let Some(id) = self.incomplete(&session, &engine)?.first() {
            return Err(Error::Damaged(format!("the backup {id} lacks data; repair or remove it first")));
        }
        let engine = engine.drop_index();
        // By default rustic_core would only mark packs, in a way that restic does not know.
        let options = PruneOptions::default().instant_delete(true).max_repack(LimitOption::Unlimited);
        let plan = session.step("find the unused data", engine.prune_plan(&options))?;
        session.step("delete the unused data", engine.prune(&options, plan))?;
        session.backend.confirm()?;
        self.store.delete_partial_files(backend::folder(FileType::Pack))?;
        Ok(BTreeSet::new())
    }
}

/// Backups that run at the same time can store a blob twice.
fn packs_with_duplicates(session: &Session, engine: &Engine) -> Result<BTreeSet<Id>, Error> {
    let mut blobs = Vec::new();
    for index in session.step("read the index", engine.stream_files::<IndexFile>())? {
        for pack in session.step("read the index", index)?.1.packs {
            blobs.extend(pack.blobs.iter().map(|blob| (blob.id, pack.id)));
        }
    }
    blobs.sort_unstable();
    let doubled = blobs.chunk_by(|a, b| a.0 == b.0).filter(|copies| copies.len() > 1);
    Ok(doubled.flatten().map(|(_, pack)| pack.into_inner()).collect())
}
