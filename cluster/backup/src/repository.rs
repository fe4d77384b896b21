//! Creates and opens a repository, and lists and removes its backups.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use rayon::prelude::*;
use rustic_core::repofile::{Chunker, ConfigFile, MasterKey, SnapshotFile};
use rustic_core::{Credentials, FileType, Id, KeyOptions};

use crate::cipher::{Cipher, derive_master_key, digest};
use crate::pack::PACK_BYTES;
use crate::session::{Access, Session};
use crate::{Error, Store, backend, layout, lock};

/// restic needs an irreducible polynomial of degree 53, although only its own backups use it.
const POLYNOMIAL: u64 = 0x3D_A335_8B4D_C173;
/// How many snapshots are tried to find out whether the key fits, if the configuration does not tell.
const PROBES_MAX: usize = 3;
/// How many requests are under way at once.
const REQUESTS: usize = 8;

/// The id of a backup, which is that of its snapshot in restic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupId(pub(crate) Id);

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.to_hex().as_str())
    }
}

impl FromStr for BackupId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        text.parse().map(Self).map_err(|_| Error::Invalid(format!("{text:?} is not the id of a backup")))
    }
}

/// A backup in a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// Its id.
    pub id: BackupId,
    /// The time of its data. `None` if its snapshot is damaged.
    pub time: Option<SystemTime>,
    /// What it is a backup of.
    pub subject: String,
    /// The tags that it was saved with.
    pub tags: BTreeSet<String>,
}

/// A restic repository.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) master: MasterKey,
    pub(crate) cipher: Cipher,
    /// A configuration for the time until the stored one is repaired.
    pub(crate) spare_config: Option<Bytes>,
    pub(crate) lock_wait: Duration,
}

impl Repository {
    /// Opens the repository in `store`. Its password for restic is `key`.
    pub fn open(store: &Store, key: &str) -> Result<Self, Error> {
        let derived = Self::with_key(store, derive_master_key(key, store.prefix()))?;
        let config = store.read(backend::folder(FileType::Config))?;
        if config.as_ref().is_some_and(|config| derived.cipher.open(config).is_some()) {
            return Ok(derived);
        }
        let snapshots = backend::list(store, FileType::Snapshot)?;
        for (id, _) in snapshots.iter().take(PROBES_MAX) {
            let sealed = store.read(&backend::path(FileType::Snapshot, id))?.unwrap_or_default();
            if derived.cipher.open(&sealed).is_some() {
                return Ok(Self { spare_config: Some(new_config(&derived.cipher)?), ..derived });
            }
        }
        match config {
            None if snapshots.is_empty() => Err(Error::NoRepository(store.address())),
            None => Err(Error::Damaged(format!("{} has snapshots, but no config file", store.address()))),
            Some(_) => Self::open_with_password(store, key),
        }
    }

    /// This takes half a second and 128 MiB. It is needed if the repository was moved.
    fn open_with_password(store: &Store, key: &str) -> Result<Self, Error> {
        let session = Session::new(store, None, None);
        match session.unopened().and_then(|it| it.open(&Credentials::password(key))) {
            Err(error) if error.is_incorrect_password() => Err(Error::WrongKey(store.address())),
            other => Self::with_key(store, session.step("read its configuration", other)?.key()),
        }
    }

    fn with_key(store: &Store, master: MasterKey) -> Result<Self, Error> {
        let cipher = Cipher::new(&master)?;
        Ok(Self { store: store.clone(), cipher, master, spare_config: None, lock_wait: Duration::ZERO })
    }

    /// Lets operations wait this long for the lock of another program.
    #[must_use]
    pub fn waiting_for_locks(self, lock_wait: Duration) -> Self {
        Self { lock_wait, ..self }
    }

    /// Deletes the locks of processes that have ended. It also deletes those of this process, which must have
    /// no operation under way.
    pub fn unlock(&self) -> Result<(), Error> {
        lock::clear(&self.store, &self.cipher)
    }

    /// Opens the repository, and first creates it if there is none. It also replaces what restic lacks to
    /// open it. `key` must be random, with at least 128 bits, because the master key is derived from it
    /// without a slow function.
    pub fn create(store: &Store, key: &str) -> Result<Self, Error> {
        let repository = match Self::open(store, key) {
            Err(Error::NoRepository(_)) => {
                let new = Self::with_key(store, derive_master_key(key, store.prefix()))?;
                store.write(backend::folder(FileType::Config), vec![new_config(&new.cipher)?])?;
                new
            }
            other => other?,
        };
        repository.put_config_back()?;
        repository.provide_password(key)?;
        Ok(Self { spare_config: None, ..repository })
    }

    pub(crate) fn put_config_back(&self) -> Result<(), Error> {
        let Some(config) = &self.spare_config else { return Ok(()) };
        self.store.write(backend::folder(FileType::Config), vec![config.clone()])
    }

    /// restic needs an intact file for `key`, and stops at a damaged one.
    fn provide_password(&self, key: &str) -> Result<(), Error> {
        let (mut has_own, mut damaged) = (false, Vec::new());
        for (id, _) in backend::list(&self.store, FileType::Key)? {
            let name = backend::path(FileType::Key, &id);
            let Some(content) = self.store.read(&name)? else { continue };
            match serde_json::from_slice::<serde_json::Value>(&content) {
                // Those that an operator adds with restic name a user. Trying the key would take seconds.
                Ok(file) if digest(&content) == id => has_own |= file.get("username").is_none(),
                _ => damaged.push(name),
            }
        }
        if !has_own {
            let (session, engine) = self.begin(Access::Snapshots)?;
            session.step("add a password", engine.add_key(key, &KeyOptions::default()))?;
        }
        damaged.iter().try_for_each(|name| self.store.set_aside(name))
    }

    /// Lists the backups, the oldest first. Snapshots of other programs are left out.
    pub fn list(&self) -> Result<Vec<Backup>, Error> {
        let (session, engine) = self.begin(Access::Snapshots)?;
        let read = |(id, _): (Id, u32)| match session.snapshot(&engine, BackupId(id)) {
            Ok(snapshot) => Ok(listed(BackupId(id), &snapshot)),
            Err(Error::NoBackup(_)) => Ok(None),
            Err(Error::Damaged(_)) => Ok(Some(Backup {
                id: BackupId(id),
                time: None,
                subject: String::new(),
                tags: BTreeSet::new(),
            })),
            Err(other) => Err(other),
        };
        let ids = backend::list(&self.store, FileType::Snapshot)?;
        let found: Result<Vec<_>, _> = workers()?.install(|| ids.into_par_iter().map(read).collect());
        let mut found: Vec<Backup> = found?.into_iter().flatten().collect();
        found.sort_by_key(|backup| (backup.time, backup.id));
        Ok(found)
    }

    /// Removes a backup, if it exists. Its data takes room until [`Self::prune`].
    pub fn remove(&self, id: BackupId) -> Result<(), Error> {
        self.store.delete(&backend::path(FileType::Snapshot, &id.0))
    }
}

fn new_config(cipher: &Cipher) -> Result<Bytes, Error> {
    let mut config = ConfigFile::new(2, Id::random().into(), POLYNOMIAL);
    (config.chunker, config.chunk_size) = (Some(Chunker::FixedSize), Some(layout::CHUNK_BYTES as usize));
    (config.datapack_size, config.datapack_growfactor) = (Some(PACK_BYTES), Some(0));
    let json = serde_json::to_vec(&config).map_err(|error| Error::Invalid(error.to_string()))?;
    Ok(cipher.seal(&json)?.into())
}

fn listed(id: BackupId, snapshot: &SnapshotFile) -> Option<Backup> {
    let tags = snapshot.tags.iter().filter(|tag| *tag != layout::TAG).cloned().collect();
    let time = Some(snapshot.time.timestamp().into());
    snapshot.tags.contains(layout::TAG).then_some(Backup {
        id,
        time,
        subject: snapshot.hostname.clone(),
        tags,
    })
}

/// Threads for work that mostly waits for the target.
pub(crate) fn workers() -> Result<rayon::ThreadPool, Error> {
    rayon::ThreadPoolBuilder::new().num_threads(REQUESTS).build().map_err(Error::thread)
}
