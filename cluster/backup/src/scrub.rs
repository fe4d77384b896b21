//! Finds packs whose content has changed.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use rayon::prelude::*;
use rustic_core::Id;

use crate::cipher::digest;
use crate::repository::workers;
use crate::session::{Access, Engine, Session};
use crate::survey::{Survey, survey};
use crate::{Error, Progress, Repository, StoredFile};

impl Repository {
    /// Returns the files that are missing or have changed. It reads the index, and one of `parts` parts of
    /// the packs. That many consecutive values of `turn` cover all packs.
    pub fn scrub(
        &self,
        turn: u32,
        parts: NonZeroU32,
        progress: &Progress,
    ) -> Result<BTreeSet<StoredFile>, Error> {
        self.scrub_where(|id| id.as_u32() % parts == turn % parts, progress)
    }

    pub(crate) fn scrub_where(
        &self,
        is_read: impl Fn(&Id) -> bool,
        progress: &Progress,
    ) -> Result<BTreeSet<StoredFile>, Error> {
        let (session, engine) = self.begin(Access::Read)?;
        let Survey { mut packs, mut damaged, .. } = survey(&session, &engine)?;
        packs.retain(|(id, _)| is_read(id));
        progress.expect(packs.iter().map(|(_, bytes)| u64::from(*bytes)).sum());
        damaged.extend(self.changed_packs(packs, progress)?);
        damaged.extend(self.spare_config.as_ref().map(|_| StoredFile::Config));
        // Files also vanish if the folder is unmounted.
        session.backend.confirm()?;
        Ok(damaged)
    }

    /// Finds all damage that the list of files shows. For that it reads the packs with a newer time than
    /// their index. Whatever relies on packs or gives them a new index must do this first.
    pub(crate) fn inspect(&self, session: &Session, engine: &Engine) -> Result<Survey, Error> {
        let mut found = survey(session, engine)?;
        for (index, packs) in std::mem::take(&mut found.touched) {
            let changed = self.changed_packs(packs, &Progress::default())?;
            if changed.is_empty() {
                // If this fails, they are only read again the next time.
                self.store.touch(&StoredFile::Index(index).to_string()).ok();
            }
            found.damaged.extend(changed);
        }
        Ok(found)
    }

    pub(crate) fn changed_packs(
        &self,
        packs: Vec<(Id, u32)>,
        progress: &Progress,
    ) -> Result<Vec<StoredFile>, Error> {
        let check = |(id, bytes): (Id, u32)| {
            let content = self.store.read(&StoredFile::Pack(id).to_string())?;
            progress.advance(bytes.into());
            Ok(content.is_none_or(|content| digest(&content) != id).then_some(StoredFile::Pack(id)))
        };
        workers()?.install(|| packs.into_par_iter().map(check).filter_map(Result::transpose).collect())
    }
}
