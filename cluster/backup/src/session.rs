//! One operation on a repository, with its lock and its first failure.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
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
    _lock: Option<Lock>,
}

impl Session {
    pub fn new(store: &Store, lock: Option<Lock>, config: Option<Bytes>) -> Self {
        let backend = Arc::new(Backend::new(store.clone(), lock.as_ref().map(Lock::watch), config));
        Self { store: store.clone(), backend, _lock: lock }
    }

    /// Runs a step of rustic_core. If it fails although the target works, the repository is damaged.
    pub fn step<T>(&self, operation: &str, result: RusticResult<T>) -> Result<T, Error> {
        self.backend.settle()?;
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
}

impl Repository {
    fn lock(&self, exclusive: bool) -> Result<Lock, Error> {
        let began = Instant::now();
        loop {
            match Lock::take(&self.store, &self.cipher, exclusive) {
                // Two programs that have seen each other's lock must not try again at the same time.
                Err(Error::Locked(_)) if began.elapsed() < self.lock_wait => {
                    thread::sleep(Duration::from_millis(rand::random_range(100..600)));
                }
                other => return other,
            }
        }
    }

    pub(crate) fn begin(&self, access: Access) -> Result<(Session, Engine), Error> {
        let take = || self.lock(access == Access::Delete);
        let lock = match access {
            Access::Snapshots => None,
            Access::Read => match take() {
                Err(Error::Target { operation: "write" | "delete", .. } | Error::Damaged(_)) => None,
                other => Some(other?),
            },
            Access::Append | Access::Delete => Some(take()?),
        };
        let session = Session::new(&self.store, lock, self.spare_config.clone());
        let opened = session.unopened().and_then(|it| it.open(&Credentials::Masterkey(self.master.clone())));
        let engine = session.step("read its configuration", opened)?;
        Ok((session, engine))
    }
}
