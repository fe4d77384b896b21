//! Reads the index of a repository that may be damaged, and that may be impossible to repair.

use std::collections::BTreeSet;

use rayon::prelude::*;
use rustic_core::Id;

use crate::repository::workers;
use crate::session::{Engine, Indexed, Session};
use crate::survey::{Survey, survey};
use crate::{Error, Repository, StoredFile, pack};

impl Repository {
    /// Leaves out packs that are missing or cut off. It reads the headers of the packs that the index lacks
    /// if a file is damaged, or unless the index `has_all` that the caller needs.
    pub(crate) fn index(
        &self,
        session: &Session,
        mut engine: Engine,
        has_all: impl FnOnce(&Indexed) -> Result<bool, Error>,
    ) -> Result<Indexed, Error> {
        let Survey { damaged, unindexed, .. } = survey(session, &engine)?;
        if damaged.is_empty() {
            let stored = session.step("read the index", engine.to_indexed())?;
            if unindexed.is_empty() || has_all(&stored)? {
                return Ok(stored);
            }
            engine = stored.drop_index();
        }
        // rustic_core fails or panics at a pack without a header.
        let check =
            |(id, bytes): (Id, u32)| self.has_header(id, bytes.into()).map(|has| (!has).then_some(id));
        let hidden: Result<BTreeSet<Id>, Error> = workers()?
            .install(|| unindexed.into_par_iter().map(check).filter_map(Result::transpose).collect());
        let mut hidden = hidden?;
        hidden.extend(damaged.iter().filter_map(StoredFile::id));
        session.backend.hide(hidden);
        session.step("read the index", engine.to_indexed_checked())
    }

    fn has_header(&self, id: Id, bytes: u64) -> Result<bool, Error> {
        let name = StoredFile::Pack(id).to_string();
        let last = self.store.read_part(&name, bytes.saturating_sub(pack::END_BYTES)..bytes)?;
        let Some(range) = pack::header_range(bytes, &last) else { return Ok(false) };
        let sealed = self.store.read_part(&name, range.clone())?;
        Ok(pack::open_header(&self.cipher, &sealed, range.start).is_some())
    }
}
