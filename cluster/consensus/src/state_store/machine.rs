//! What openraft calls to apply entries and to make and install snapshots.

use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use redb::ReadableDatabase;

use super::tables::{SNAPSHOT, meta, view};
use super::{Shared, StateStore};
use crate::db::io_error;
use crate::snapshot_data::SnapshotData;
use crate::storage::{blocking, blocking_here};
use crate::types::{LogId, SnapshotMeta, StoredMembership, Types};

/// Most entries that are applied at a time: bounds how long readers wait.
const BATCH_MAX: usize = 512;

/// Makes snapshots while the state continues to change.
pub struct SnapshotBuilder {
    shared: Arc<Shared>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<openraft::alias::SnapshotOf<Types, SnapshotData>> {
        let shared = Arc::clone(&self.shared);
        let build = move || {
            let writing = shared.writing();
            shared.write(&writing, true)?;
            shared.db.with(|db| view(db, &shared.vault))
        };
        blocking(build).await
    }
}

impl RaftStateMachine<Types> for StateStore {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let pending = self.shared.pending();
        Ok((pending.applied, pending.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        loop {
            let mut batch = Vec::new();
            while batch.len() < BATCH_MAX {
                match entries.next().await {
                    Some(entry) => batch.push(entry?),
                    None => break,
                }
            }
            if batch.is_empty() {
                return Ok(());
            }
            self.shared.apply(batch)?;
            self.shared.schedule();
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { shared: Arc::clone(&self.shared) }
    }

    async fn install_snapshot(&mut self, snapshot: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        blocking_here(|| self.shared.replace(snapshot, &data))
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<openraft::alias::SnapshotOf<Types, SnapshotData>>> {
        self.shared.db.with(|db| {
            let made: Option<bool> = meta(&db.begin_read().map_err(io_error)?, SNAPSHOT)?;
            made.map(|_| view(db, &self.shared.vault)).transpose()
        })
    }
}
