//! Writes and repairs the further tables. A netd that has just started leaves each of them alone until its
//! first edit.

use std::cell::Cell;

use super::{Filter, NftError};
use crate::table::Table;

/// A table, and the generation at which the kernel had it.
pub(super) type Written = (Table, Cell<Option<u32>>);

impl Filter {
    /// Changes a further table, in one transaction. Its name must pass [`crate::table::is_ours`].
    ///
    /// # Errors
    /// See [`NftError`]. The change is remembered, and the next call writes the whole table.
    pub fn edit(&self, name: &'static str, change: impl FnOnce(&mut Table)) -> Result<(), NftError> {
        let (difference, at) = {
            let mut tables = self.tables.borrow_mut();
            let (table, at) = tables.entry(name).or_default();
            change(table);
            let difference = table.difference(name).filter(|_| at.get().is_some());
            table.note_written();
            (difference, at.get())
        };
        match difference {
            Some(text) if text.is_empty() => Ok(()),
            Some(text) if at == self.generations.now() => self.change(&text).map(drop).or_else(|error| {
                tracing::warn!(table = name, %error, "cannot change a table; it is written again");
                self.rewrite(name)
            }),
            _ => self.rewrite(name),
        }
    }

    /// Writes the further tables again that another program may have changed.
    ///
    /// # Errors
    /// The first error. The other tables were written nevertheless.
    pub(crate) fn restore_tables(&self) -> Result<(), NftError> {
        let tables = self.tables.borrow();
        let stale =
            tables.iter().filter(|(_, (_, at))| at.get().is_none() || at.get() != self.generations.now());
        let results: Vec<_> = stale.map(|(name, _)| self.rewrite(name)).collect();
        results.into_iter().collect()
    }

    fn rewrite(&self, name: &str) -> Result<(), NftError> {
        let tables = self.tables.borrow();
        let Some((table, at)) = tables.get(name) else { return Ok(()) };
        let was_written = at.take().is_some();
        at.set(self.change(&table.whole(name))?);
        self.restored.set(self.restored.get() || was_written);
        Ok(())
    }
}
