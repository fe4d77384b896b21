//! Writes and repairs the further tables. A netd that has just started leaves each of them alone until its
//! first edit.

use std::cell::Cell;

use super::{Filter, NftError};
use crate::table::Table;
use crate::{generation, transit};

/// A table, and the generation at which the kernel had it.
pub(super) type Written = (Table, Cell<Option<u32>>);

impl Filter {
    /// Changes a further table, in one transaction. Its name must pass [`crate::table::is_ours`].
    ///
    /// # Errors
    /// See [`NftError`]. The change is remembered, and the next call writes the whole table.
    pub fn edit(&self, name: &'static str, change: impl FnOnce(&mut Table)) -> Result<(), NftError> {
        self.catch_up();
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

    /// Writes the further tables again that another program may have changed, except that of the routing.
    ///
    /// # Errors
    /// The first error. The other tables were written nevertheless.
    pub(crate) fn restore_tables(&self) -> Result<(), NftError> {
        let tables = self.tables.borrow();
        // The main table must not wait for that one, which can take seconds and whose loss opens nothing.
        let urgent = tables.keys().filter(|name| **name != transit::TABLE);
        let results: Vec<_> = urgent.map(|name| self.restore_table(name)).collect();
        results.into_iter().collect()
    }

    /// Writes a further table again if another program may have changed it.
    pub(crate) fn restore_table(&self, name: &str) -> Result<(), NftError> {
        self.catch_up();
        let at = self.tables.borrow().get(name).and_then(|(_, at)| at.get());
        if at.is_some() && at == self.generations.now() { Ok(()) } else { self.rewrite(name) }
    }

    /// Notes that the further tables have outlasted the transactions that did not touch them.
    pub(super) fn catch_up(&self) {
        for (after, touched) in self.history.borrow_mut().read() {
            for (name, (_, at)) in self.tables.borrow().iter() {
                if at.get().map(generation::next) == Some(after) && !touched.contains(*name) {
                    at.set(Some(after));
                }
            }
        }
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
