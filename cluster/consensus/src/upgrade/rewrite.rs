//! Replaces a database with a copy, so that no free page keeps plain text.

use std::io;
use std::path::Path;

use redb::{Database, Key, ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};

use crate::db::{Db, io_error};
use crate::reserved::Reserved;
use crate::storage;
use crate::writes::Writes;

/// A database that is being copied.
pub(crate) struct Copying<'a> {
    pub from: ReadTransaction,
    pub to: WriteTransaction,
    writes: &'a Writes,
}

impl Copying<'_> {
    /// Copies a table, and converts its values.
    pub fn table<K: Key + 'static>(
        &self,
        table: TableDefinition<'_, K, &'static [u8]>,
        convert: impl Fn(Vec<u8>) -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        let from = self.from.open_table(table).map_err(io_error)?;
        let mut to = self.to.open_table(table).map_err(io_error)?;
        for row in from.iter().map_err(io_error)? {
            let (key, value) = row.map_err(io_error)?;
            let value = convert(value.value().to_vec())?;
            self.writes.count(|| to.insert(key.value(), value.as_slice()).map(drop)).map_err(io_error)?;
        }
        Ok(())
    }
}

/// Replaces the file of a database by a new one, into which `fill` copies all tables.
pub(crate) fn rewrite(
    db: &Db,
    (folder, name): (&Path, &str),
    cache_bytes: usize,
    writes: &Writes,
    fill: impl FnOnce(&Copying<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let next = format!("{name}.new");
    let remove_copy = || storage::remove_file(&folder.join(&next));
    remove_copy()?;
    // The copy must not use up the node's reserve.
    let (disk, length) = (nix::sys::statvfs::statvfs(folder)?, std::fs::metadata(folder.join(name))?.len());
    if disk.blocks_available().saturating_mul(disk.fragment_size()) < length.saturating_mul(2) {
        return Err(io::Error::other(format!("the disk has no room for a copy of {name}")));
    }
    let copy = |from| {
        let file = Reserved::open(folder, &next)?;
        let new = writes.count(|| Database::builder().set_cache_size(cache_bytes).create_with_backend(file));
        let new = new.map_err(io_error)?;
        let mut copying = Copying { from, to: new.begin_write().map_err(io_error)?, writes };
        copying.to.set_two_phase_commit(true);
        fill(&copying)?;
        writes.count(|| copying.to.commit()).map_err(io_error)?;
        std::fs::rename(folder.join(&next), folder.join(name))?;
        Ok(new)
    };
    let flush = || writes.count(|| std::fs::File::open(folder)?.sync_all());
    db.replace(copy, flush).inspect_err(|_| drop(remove_copy()))
}
