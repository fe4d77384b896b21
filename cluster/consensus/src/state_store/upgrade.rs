//! Removes the plain text of a lower feature level from the state's database and from the files of changes.

use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use super::tables::{META, SCHEMA, SCHEMA_VERSION};
use super::{CACHE_BYTES, RECORDS, Shared, StateStore, io_error};
use crate::file_names;
use crate::storage::blocking;
use crate::upgrade::rewrite;

/// A handle that does not keep the database open.
pub(crate) struct WeakStore(pub(super) Weak<Shared>);

impl StateStore {
    pub(crate) fn weak(&self) -> WeakStore {
        WeakStore(Arc::downgrade(&self.shared))
    }
}

impl WeakStore {
    pub async fn migrate(&self, folder: PathBuf) -> io::Result<()> {
        let shared = self.0.upgrade().ok_or_else(|| io::Error::other("the state is closed"))?;
        blocking(move || shared.migrate(&folder)).await
    }
}

impl Shared {
    fn migrate(&self, folder: &Path) -> io::Result<()> {
        let writing = self.writing();
        // The new level is stored first. A failed write has lost its list of changes, so the member stops.
        self.write(&writing, false)
            .inspect_err(|error| self.pending().failed = Some(io::Error::other(error.to_string())))?;
        self.replica.rewrite_changes()?;
        rewrite::rewrite(&self.db, (folder, file_names::STATE), CACHE_BYTES, &self.writes, |copying| {
            copying.table(RECORDS, |record| self.vault.seal(record).map(Cow::into_owned))?;
            copying.table(META, Ok)?;
            let mut meta = copying.to.open_table(META).map_err(io_error)?;
            meta.insert(SCHEMA, SCHEMA_VERSION.to_le_bytes().as_slice()).map(drop).map_err(io_error)
        })
    }
}
