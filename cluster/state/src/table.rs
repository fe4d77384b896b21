//! Tables of records: how they note changes, and how they are stored, loaded and compared.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use blixard_api::{BackupId, JobId, MoveId, ProjectName, VmId, VolumeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::changes::Item;
use crate::{NodeId, RecordKey, State};

/// For how many marks a table keeps memory between commands, so that usual commands allocate none.
const MARKS_KEPT: usize = 64;

/// A kind of record. Records are stored as JSON: fields may only be added, and need a default.
pub(crate) trait Record: Clone + PartialEq + Serialize + DeserializeOwned {
    /// Identifies a record in its table. It is `()` if the cluster has only one.
    type Key: Ord + Clone + StoredKey;

    /// Its key, which must not change while the record is in its table.
    fn key(&self) -> Self::Key;

    /// What watchers see of it, sorted by [`Item::place`].
    fn items(self: &Arc<Self>, state: &State) -> Vec<Item>;

    /// Adds it to the indexes. Records are loaded in any order, so this must not read other tables.
    fn index(self: &Arc<Self>, _state: &mut State) {}
}

/// The key of a table.
pub(crate) trait StoredKey {
    /// Writes what follows the table's prefix in the stored key.
    fn write(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
}

/// A value that stored keys contain as it is displayed.
pub(crate) trait KeyPart: fmt::Display {}

impl KeyPart for String {}
impl KeyPart for ProjectName {}
impl KeyPart for u64 {}
impl KeyPart for NodeId {}
impl KeyPart for VmId {}
impl KeyPart for MoveId {}
impl KeyPart for VolumeId {}
impl KeyPart for JobId {}
impl KeyPart for BackupId {}
impl KeyPart for blixard_api::StandbyId {}

impl StoredKey for () {
    fn write(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

impl<A: KeyPart> StoredKey for A {
    fn write(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{self}")
    }
}

impl<A: KeyPart, B: KeyPart> StoredKey for (A, B) {
    fn write(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{}/{}", self.0, self.1)
    }
}

/// The records of one kind. Code reads them as a map. It can change them only by methods that mark the key.
#[derive(Debug, Clone)]
pub(crate) struct Table<R: Record> {
    records: BTreeMap<R::Key, Arc<R>>,
    /// Keys of the records that changed since [`State::take_changed`]. A key can occur more than once.
    marks: Vec<R::Key>,
}

/// Changes any table. Only `upgrade` and tests import it; other code gets these methods from [`owns`].
pub(crate) trait Unguarded<R: Record> {
    /// Adds a record, or replaces the one with its key.
    fn put(&mut self, record: R) -> Arc<R>;

    /// Removes a record.
    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<Arc<R>>
    where
        R::Key: Borrow<Q>;

    /// A record to change in place. It is copied only if a reader still holds it.
    fn edit(&mut self, key: R::Key) -> Option<&mut R>;

    /// Like [`Self::edit`], if the record meets a condition.
    fn edit_if(&mut self, key: &R::Key, condition: impl FnOnce(&R) -> bool) -> Option<&mut R>;

    /// Like [`Self::edit`], for all records that meet a condition.
    fn edit_where<'a>(&'a mut self, condition: impl Fn(&R) -> bool) -> impl Iterator<Item = &'a mut R>
    where
        R: 'a;
}

impl<R: Record> Unguarded<R> for Table<R> {
    fn put(&mut self, record: R) -> Arc<R> {
        self.mark(record.key());
        self.insert(record)
    }

    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<Arc<R>>
    where
        R::Key: Borrow<Q>,
    {
        let (key, record) = self.records.remove_entry(key)?;
        self.mark(key);
        Some(record)
    }

    fn edit(&mut self, key: R::Key) -> Option<&mut R> {
        let record = self.records.get_mut(&key)?;
        self.marks.push(key);
        Some(Arc::make_mut(record))
    }

    fn edit_if(&mut self, key: &R::Key, condition: impl FnOnce(&R) -> bool) -> Option<&mut R> {
        let record = self.records.get_mut(key).filter(|record| condition(record))?;
        self.marks.push(key.clone());
        Some(Arc::make_mut(record))
    }

    fn edit_where<'a>(&'a mut self, condition: impl Fn(&R) -> bool) -> impl Iterator<Item = &'a mut R>
    where
        R: 'a,
    {
        self.records.iter_mut().filter(move |(_, record)| condition(record)).map(|(key, record)| {
            self.marks.push(key.clone());
            Arc::make_mut(record)
        })
    }
}

impl<R: Record> Table<R> {
    /// Reports a record as changed.
    pub(crate) fn mark(&mut self, key: R::Key) {
        self.marks.push(key);
    }

    fn insert(&mut self, record: R) -> Arc<R> {
        let record = Arc::new(record);
        self.records.insert(record.key(), Arc::clone(&record));
        record
    }

    /// Moves the marked keys to `changed`.
    pub(crate) fn take_marks(
        &mut self,
        changed: &mut BTreeSet<RecordKey>,
        wrap: impl Fn(R::Key) -> RecordKey,
    ) {
        if !self.marks.is_empty() {
            changed.extend(self.marks.drain(..).map(wrap));
            self.marks.shrink_to(MARKS_KEPT);
        }
    }

    /// A record in its stored form.
    pub(crate) fn encode(&self, key: &R::Key) -> serde_json::Result<Option<Vec<u8>>> {
        self.records.get(key).map(serde_json::to_vec).transpose()
    }

    /// Adds a stored record without marking it.
    pub(crate) fn load(&mut self, key: &str, value: &[u8]) -> Result<Arc<R>, RecordError> {
        let record = serde_json::from_slice(value);
        Ok(self.insert(record.map_err(|source| RecordError::Value { key: key.to_owned(), source })?))
    }
}

impl<R: Record<Key = ()>> Table<R> {
    /// The only record.
    pub(crate) fn one(&self) -> Option<&Arc<R>> {
        self.records.get(&())
    }
}

impl<R: Record> Default for Table<R> {
    fn default() -> Self {
        Self { records: BTreeMap::new(), marks: Vec::new() }
    }
}

impl<R: Record> PartialEq for Table<R> {
    fn eq(&self, other: &Self) -> bool {
        self.records == other.records
    }
}

impl<R: Record> Deref for Table<R> {
    type Target = BTreeMap<R::Key, Arc<R>>;

    fn deref(&self) -> &Self::Target {
        &self.records
    }
}

/// Why a record cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The key belongs to no kind of record.
    #[error("{0:?} is not the key of a record")]
    Key(String),
    /// The stored text is not a record of this kind.
    #[error("cannot read the record {key}")]
    Value {
        /// Its key.
        key: String,
        /// The cause.
        #[source]
        source: serde_json::Error,
    },
    /// The record cannot be encoded.
    #[error("cannot encode the record {key}")]
    Encode {
        /// Its key.
        key: String,
        /// The cause.
        #[source]
        source: serde_json::Error,
    },
}

/// Lets this module and those below it change the tables of these records. The methods are private, and a
/// second owner of a table does not compile.
macro_rules! owns {
    ($($record:ty),+) => {$(const _: () = {
        use std::sync::Arc;

        use $crate::table::{Record, Table, Unguarded};

        type Key = <$record as Record>::Key;

        #[allow(dead_code, reason = "few kinds need all methods")]
        impl Table<$record> {
            fn put(&mut self, record: $record) -> Arc<$record> {
                Unguarded::put(self, record)
            }

            fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<Arc<$record>>
            where
                Key: std::borrow::Borrow<Q>,
            {
                Unguarded::remove(self, key)
            }

            fn edit(&mut self, key: Key) -> Option<&mut $record> {
                Unguarded::edit(self, key)
            }

            fn edit_if(&mut self, key: &Key, test: impl FnOnce(&$record) -> bool) -> Option<&mut $record> {
                Unguarded::edit_if(self, key, test)
            }

            fn edit_where(&mut self, test: impl Fn(&$record) -> bool) -> impl Iterator<Item = &mut $record> {
                Unguarded::edit_where(self, test)
            }
        }
    };)+};
}
pub(crate) use owns;

/// Defines indexes that all code can read. Only this module and those below it can change them, through `.0`.
macro_rules! private_index {
    ($($(#[$doc:meta])* $name:ident($inner:ty);)+) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq)]
        pub(crate) struct $name($inner);

        impl std::ops::Deref for $name {
            type Target = $inner;

            fn deref(&self) -> &$inner {
                &self.0
            }
        }
    )+};
}
pub(crate) use private_index;

/// For a struct that has the `table` of a kind and its indexes as private fields. All code can read that
/// table, and only the file of the struct can change it.
macro_rules! private_table {
    ($owner:ty, $record:ty) => {
        $crate::table::owns!($record);

        impl std::ops::Deref for $owner {
            type Target = $crate::table::Table<$record>;

            fn deref(&self) -> &Self::Target {
                &self.table
            }
        }

        impl $owner {
            /// Reports a record as changed.
            pub(crate) fn mark(&mut self, key: <$record as $crate::table::Record>::Key) {
                self.table.mark(key);
            }

            pub(crate) fn take_marks(
                &mut self,
                changed: &mut std::collections::BTreeSet<$crate::RecordKey>,
                wrap: impl Fn(<$record as $crate::table::Record>::Key) -> $crate::RecordKey,
            ) {
                self.table.take_marks(changed, wrap);
            }

            pub(crate) fn load(
                &mut self,
                key: &str,
                value: &[u8],
            ) -> Result<std::sync::Arc<$record>, $crate::RecordError> {
                self.table.load(key, value)
            }
        }
    };
}
pub(crate) use private_table;

/// The type of a table's field in [`State`].
macro_rules! field_type {
    ($record:ty) => { $crate::table::Table<$record> };
    ($record:ty, $owner:ty) => { $owner };
}
pub(crate) use field_type;

/// Defines [`State`], [`RecordKey`] and every function that must cover all tables, from one list.
macro_rules! define_state {
    (
        tables { $($(#[$doc:meta])* $variant:ident($key:ty) = $prefix:literal in $table:ident: $record:ty $(as $owner:ty)?,)* }
        compared { $($(#[$compared_doc:meta])* $compared:ident: $compared_type:ty,)* }
        not_compared { $($(#[$other_doc:meta])* $other:ident: $other_type:ty,)* }
    ) => {
        /// The replicated state.
        #[derive(Debug, Clone, Default)]
        pub struct State {
            $($table: table::field_type!($record $(, $owner)?),)*
            $($(#[$compared_doc])* $compared: $compared_type,)*
            $($(#[$other_doc])* $other: $other_type,)*
        }

        impl PartialEq for State {
            /// Compares records and indexes. Ignores which changes are stored, and the scheduler's view.
            fn eq(&self, other: &Self) -> bool {
                $(self.$compared == other.$compared)&&* && $(self.$table == other.$table)&&*
            }
        }

        /// The key of a record. It is stored as it is displayed.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
        pub enum RecordKey {
            $($(#[$doc])* $variant($key),)*
        }

        impl std::fmt::Display for RecordKey {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self {
                    $(Self::$variant(key) => {
                        f.write_str($prefix)?;
                        table::StoredKey::write(key, f)
                    })*
                }
            }
        }

        /// The prefixes of all tables.
        #[cfg(test)]
        const PREFIXES: &[&str] = &[$($prefix),*];

        impl State {
            /// The keys of all records, in order.
            pub fn keys(&self) -> Vec<RecordKey> {
                let mut keys = Vec::new();
                $(keys.extend(self.$table.keys().cloned().map(RecordKey::$variant));)*
                keys
            }

            /// The keys of the records that changed since the last call. The state collects them until then,
            /// so a store calls this after each command.
            pub fn take_changed(&mut self) -> BTreeSet<RecordKey> {
                let mut changed = BTreeSet::new();
                $(self.$table.take_marks(&mut changed, RecordKey::$variant);)*
                changed
            }

            /// Reports the record with this key as changed or removed.
            fn mark(&mut self, key: RecordKey) {
                match key {
                    $(RecordKey::$variant(key) => self.$table.mark(key),)*
                }
            }

            /// The record with this key in its stored form; `None` if there is none (any more).
            ///
            /// # Errors
            /// [`RecordError::Encode`].
            pub fn record(&self, key: &RecordKey) -> Result<Option<Vec<u8>>, RecordError> {
                let encoded = match key {
                    $(RecordKey::$variant(key) => self.$table.encode(key),)*
                };
                encoded.map_err(|source| RecordError::Encode { key: key.to_string(), source })
            }

            /// Adds a stored record. Call [`Self::loaded`] after the last one.
            ///
            /// # Errors
            /// See [`RecordError`].
            #[deny(unreachable_patterns, reason = "two tables must not have the same prefix")]
            pub fn load(&mut self, key: &str, value: &[u8]) -> Result<(), RecordError> {
                match key.split_once('/').map_or(key, |(prefix, _)| prefix) {
                    $($prefix => table::Record::index(&self.$table.load(key, value)?, self),)*
                    _ => return Err(RecordError::Key(key.to_owned())),
                }
                Ok(())
            }

            /// What watchers see of the record with this key.
            fn items(&self, key: &RecordKey) -> Vec<changes::Item> {
                match key {
                    $(RecordKey::$variant(key) => {
                        self.$table.get(key).map_or_default(|one| table::Record::items(one, self))
                    })*
                }
            }
        }
    };
}
pub(crate) use define_state;

impl State {
    /// Rebuilds the state from stored records.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn from_records(
        revision: u64,
        records: impl IntoIterator<Item = (String, Vec<u8>)>,
    ) -> Result<Self, RecordError> {
        let mut state = Self::begin(revision);
        for (key, value) in records {
            state.load(&key, &value)?;
        }
        state.loaded();
        Ok(state)
    }

    /// An empty state of this revision, to be filled with stored records.
    pub fn begin(revision: u64) -> Self {
        Self { revision, ..Self::default() }
    }
}

/// For `skip_serializing_if`.
pub(crate) fn is_zero<N: Default + PartialEq>(number: &N) -> bool {
    *number == N::default()
}

#[cfg(test)]
#[path = "table_test.rs"]
mod tests;
