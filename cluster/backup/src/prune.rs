//! Deletes data that no backup needs.

use std::collections::BTreeSet;

use rustic_core::repofile::IndexFile;
use rustic_core::{FileType, Id, LimitOption, PruneOptions};

use crate::repair::rebuild_index;
use crate::room::used_packs;
use crate::session::{Access, Engine, Session};
use crate::survey::Survey;
use crate::{Error, Progress, Repository, StoredFile, backend};

/// The room that a prune needs beside that for the index.
const SPARE_BYTES: u64 = 1 << 20;
/// With so much more, rustic_core can repack several packs.
const REPACK_BYTES: u64 = 128 << 20;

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
        let Survey { packs, mut damaged, .. } = self.inspect(&session, &engine)?;
        if damaged.is_empty() {
            // rustic_core keeps any one copy of a blob, without reading it.
            let doubled = packs_with_duplicates(&session, &engine)?;
            let doubled = packs.iter().filter(|(id, _)| doubled.contains(id)).copied().collect();
            damaged.extend(self.changed_packs(doubled, &Progress::default())?);
        }
        if !damaged.is_empty() {
            return Ok(damaged);
        }
        // rustic_core can panic if it cannot read a tree.
        let engine = session.step("read the index", engine.to_indexed())?;
        if let Some(id) = self.incomplete(&session, &engine)?.first() {
            return Err(Error::Damaged(format!("the backup {id} lacks data; repair or remove it first")));
        }
        self.store.delete_partial_packs()?;
        // rustic_core writes the new packs and the new index before it deletes anything. Each gets half.
        let index = backend::list(&self.store, FileType::Index)?;
        let needed = 2 * index.iter().map(|(_, bytes)| u64::from(*bytes)).sum::<u64>() + SPARE_BYTES;
        let is_short = || self.store.room().is_some_and(|room| room < needed);
        let used = is_short().then(|| used_packs(&session, &engine)).transpose()?;
        let engine = engine.drop_index();
        if let Some(used) = used {
            self.make_room(&session, packs, &used, needed + REPACK_BYTES)?;
            rebuild_index(&session, &engine)?;
        }
        if !is_short() {
            let half = self.store.room().and_then(|room| (room / 2).to_string().parse::<LimitOption>().ok());
            // By default rustic_core would only mark packs, in a way that restic does not know.
            let options = PruneOptions::default().instant_delete(true);
            let options = options.max_repack(half.unwrap_or(LimitOption::Unlimited));
            let plan = session.step("find the unused data", engine.prune_plan(&options))?;
            session.step("delete the unused data", engine.prune(&options, plan))?;
        }
        session.backend.confirm()?;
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
