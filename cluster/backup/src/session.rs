//! One operation on a repository, with its lock and its first failure.

use std::sync::Arc;

use rustic_core::repofile::{SnapshotFile, SnapshotId};
use rustic_core::{
    Credentials, FileType, IndexedFullStatus, OpenStatus, RepositoryBackends, RepositoryOptions, RusticResult,
};

use crate::backend::{self, Backend};
use crate::lock::Lock;
use crate::{BackupId, Error, Repository, Store};

pub type Engine<S = OpenStatus> = rustic_core::Repository<S>;
pub type Indexed = Engine<IndexedFullStatus>;

/// Which lock an operation takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// None, because it uses no packs.
    Snapshots,
    /// A shared one if the target allows it. A full or read-only target must still serve a restore.
    Read,
    /// A shared one.
    Append,
    /// An exclusive one.
    Delete,
}

pub struct Session {
    pub store: Store,
    pub backend: Arc<Backend>,
    lock: Option<Lock>,
}

impl Session {
    pub fn new(store: &Store, lock: Option<Lock>) -> Self {
        let backend = Arc::new(Backend::new(store.clone(), lock.as_ref().map(Lock::validity)));
        Self { store: store.clone(), backend, lock }
    }

    /// Runs a step of rustic_core. If it fails although the target works, the repository is damaged.
    pub fn step<T>(&self, operation: &str, result: RusticResult<T>) -> Result<T, Error> {
        self.backend.check()?;
        result.map_err(|error| {
            let text = error.display_log();
            let text = text.trim_start_matches("Error: ").split(" (kind: ").next().unwrap_or_default();
            Error::Damaged(format!("cannot {operation}: {}", text.trim_end_matches('.')))
        })
    }

    pub fn unopened(&self) -> RusticResult<Engine<()>> {
        let backends = RepositoryBackends::new(Arc::clone(&self.backend) as _, None);
        Engine::new(&RepositoryOptions::default().no_cache(true), &backends)
    }

    pub fn index(&self, engine: Engine) -> Result<Indexed, Error> {
        self.step("read the index", engine.to_indexed())
    }

    pub fn snapshot<S: rustic_core::Open>(
        &self,
        engine: &Engine<S>,
        id: BackupId,
    ) -> Result<SnapshotFile, Error> {
        let read = self.step("read a snapshot", engine.get_file(&SnapshotId::from(id.0)));
        if matches!(read, Err(Error::Damaged(_)))
            && self.store.read(&backend::path(FileType::Snapshot, &id.0))?.is_none()
        {
            return Err(Error::NoBackup(id));
        }
        read
    }

    /// Checks that nothing has failed, and that the lock has been held without a gap.
    pub fn confirm(&self) -> Result<(), Error> {
        self.backend.check().and_then(|()| self.lock.as_ref().map_or(Ok(()), Lock::confirm))
    }
}

impl Repository {
    pub(crate) fn begin(&self, access: Access) -> Result<(Session, Engine), Error> {
        let take = || Lock::take(&self.store, &self.cipher, access == Access::Delete);
        let lock = match access {
            Access::Snapshots => None,
            Access::Read => match take() {
                Err(Error::Target { operation: "write" | "delete", .. }) => None,
                other => Some(other?),
            },
            Access::Append | Access::Delete => Some(take()?),
        };
        let session = Session::new(&self.store, lock);
        let opened = session.unopened().and_then(|it| it.open(&Credentials::Masterkey(self.master.clone())));
        let engine = session.step("read its configuration", opened)?;
        Ok((session, engine))
    }
}
