//! Takes damaged data out of the index, so that the next backup stores it again.

use std::collections::{BTreeMap, BTreeSet};

use rustic_core::repofile::IndexFile;
use rustic_core::{Id, RepairIndexOptions};

use crate::cipher::digest;
use crate::pack::{self, Blob};
use crate::session::{Access, Engine, Session};
use crate::survey::Survey;
use crate::{BackupId, Error, Progress, Repository, StoredFile};

impl Repository {
    /// Saves what is intact in these files, and sets them aside. Returns all backups that lack data. After an
    /// interruption it must be repeated.
    pub fn repair(&self, files: &BTreeSet<StoredFile>) -> Result<Vec<BackupId>, Error> {
        let (session, engine) = self.mend(files)?;
        self.incomplete(&session, &session.step("read the index", engine.to_indexed())?)
    }

    /// Begins a backup. restic stops at a damaged file of the index, and takes a blob from any pack that the
    /// index names for it. So a backup cannot just avoid damage, and repairs it first.
    pub(crate) fn begin_undamaged(&self) -> Result<(Session, Engine), Error> {
        let attempt = || {
            let (session, engine) = self.begin(Access::Append)?;
            let damaged = self.inspect(&session, &engine)?.damaged;
            Ok::<_, Error>(damaged.first().copied().map_or(Ok((session, engine)), Err))
        };
        if let Ok(begun) = attempt()? {
            return Ok(begun);
        }
        drop(self.mend(&BTreeSet::new())?);
        attempt()?.map_err(|file| Error::Damaged(format!("{file} is missing or has changed after a repair")))
    }

    fn mend(&self, files: &BTreeSet<StoredFile>) -> Result<(Session, Engine), Error> {
        let (session, engine) = self.begin(Access::Delete)?;
        self.put_config_back()?;
        let set_aside = |file: &StoredFile| {
            session.backend.confirm().and_then(|()| self.store.set_aside(&file.to_string()))
        };
        let Survey { mut damaged, unindexed, .. } = self.inspect(&session, &engine)?;
        // These get into the index by their headers, and backups would then rely on them.
        damaged.extend(self.changed_packs(unindexed, &Progress::default())?);
        damaged.iter().filter(|file| matches!(file, StoredFile::Index(_))).try_for_each(set_aside)?;
        damaged.extend(files);
        for (id, listed) in blobs_of(&session, &engine, &damaged)? {
            let file = StoredFile::Pack(id);
            // The first read may have been wrong, or the operator may have put back a copy since.
            let content = self.store.read(&file.to_string())?.filter(|content| digest(content) != id);
            let Some(content) = content else { continue };
            let blobs = listed.or_else(|| pack::blobs_in(&self.cipher, &content)).unwrap_or_default();
            if let Some(pack) = pack::repack(&self.cipher, &content, &blobs)? {
                self.store.write(&StoredFile::Pack(digest(&pack)).to_string(), vec![pack.into()])?;
            }
            set_aside(&file)?;
        }
        rebuild_index(&session, &engine)?;
        Ok((session, engine))
    }
}

/// Adds the packs that the index lacks, and removes those that do not exist.
pub fn rebuild_index(session: &Session, engine: &Engine) -> Result<(), Error> {
    session.step("rebuild the index", engine.repair_index(&RepairIndexOptions::default(), false))
}

/// What the index lists for the packs among these files.
fn blobs_of(
    session: &Session,
    engine: &Engine,
    files: &BTreeSet<StoredFile>,
) -> Result<BTreeMap<Id, Option<Vec<Blob>>>, Error> {
    let packs = files.iter().filter(|file| matches!(file, StoredFile::Pack(_))).filter_map(StoredFile::id);
    let mut found: BTreeMap<Id, Option<Vec<Blob>>> = packs.map(|id| (id, None)).collect();
    for index in session.step("read the index", engine.stream_files::<IndexFile>())? {
        for pack in session.step("read the index", index)?.1.packs {
            if let Some(blobs) = found.get_mut(&pack.id.into_inner()) {
                *blobs = Some(pack.blobs.into_iter().map(Blob::from).collect());
            }
        }
    }
    Ok(found)
}
