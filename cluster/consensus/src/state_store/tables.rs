//! The tables of the state's database, and how they are read.

use std::io;
use std::sync::Arc;

use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition};
use serde::de::DeserializeOwned;

use crate::db::io_error;
use crate::snapshot_data::{RECORDS, SnapshotData};
use crate::state::{RecordError, State};
use crate::types::{SnapshotMeta, Types};
use crate::vault::Vault;

pub(super) const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
pub(super) const APPLIED: &str = "applied";
pub(super) const MEMBERSHIP: &str = "membership";
pub(super) const SNAPSHOT: &str = "snapshot";
pub(super) const SCHEMA: &str = "schema";
/// Version of the tables in a new file.
const FIRST_SCHEMA: u32 = 1;
/// Their version after the migration to encrypted values, so that older programs ask for a newer one.
pub(super) const SCHEMA_VERSION: u32 = 2;

pub(super) fn record_error(error: RecordError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

pub(super) fn json<T: serde::Serialize>(value: &T) -> io::Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(io::Error::other)
}

/// Builds a state from these records.
pub(super) fn state_of(revision: u64, data: &SnapshotData) -> io::Result<State> {
    let mut state = State::begin(revision);
    data.for_each(|key, value| state.load(key, value).map_err(record_error))?;
    state.loaded();
    Ok(state)
}

pub(super) fn meta<T: DeserializeOwned>(transaction: &ReadTransaction, key: &str) -> io::Result<Option<T>> {
    let table = transaction.open_table(META).map_err(io_error)?;
    let value = table.get(key).map_err(io_error)?;
    value.map(|v| serde_json::from_slice(v.value())).transpose().map_err(io::Error::other)
}

/// Creates the tables if necessary, and returns the schema version of the file.
pub(super) fn prepare(db: &Database) -> Result<u32, redb::Error> {
    let transaction = db.begin_write()?;
    let version = {
        transaction.open_table(RECORDS)?;
        let mut meta = transaction.open_table(META)?;
        let found = meta.get(SCHEMA)?.and_then(|v| v.value().try_into().ok().map(u32::from_le_bytes));
        if found.is_none() {
            meta.insert(SCHEMA, FIRST_SCHEMA.to_le_bytes().as_slice())?;
        }
        found.unwrap_or(FIRST_SCHEMA)
    };
    transaction.commit()?;
    Ok(version)
}

pub(super) fn view(
    db: &Database,
    vault: &Arc<Vault>,
) -> io::Result<openraft::alias::SnapshotOf<Types, SnapshotData>> {
    let transaction = db.begin_read().map_err(io_error)?;
    let meta = SnapshotMeta {
        last_log_id: meta(&transaction, APPLIED)?.flatten(),
        last_membership: meta(&transaction, MEMBERSHIP)?.unwrap_or_default(),
    };
    Ok(openraft::Snapshot { meta, snapshot: SnapshotData::View(Box::new(transaction), Arc::clone(vault)) })
}
