//! Gives rustic_core access to a [`Store`].
//!
//! rustic_core only logs many errors. So this backend remembers the first failure, and changes nothing after
//! it.
//!
//! Packs are written in the background. Every other change waits for them, so that no index names a pack
//! that has failed, and no pack is deleted before its replacement is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};

use blixard_util::locks::ignore_poison;
use bytes::Bytes;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};

use crate::cipher::digest;
use crate::lock::Watch;
use crate::store::PACKS;
use crate::uploads::Uploads;
use crate::{Error, Store};

/// The folder of a kind of file. For the configuration it is the name of the file.
pub fn folder(kind: FileType) -> &'static str {
    match kind {
        FileType::Config => "config",
        FileType::Index => "index",
        FileType::Key => "keys",
        FileType::Snapshot => "snapshots",
        FileType::Pack => PACKS,
    }
}

pub fn path(kind: FileType, id: &Id) -> String {
    let (folder, id) = (folder(kind), id.to_hex());
    match kind {
        FileType::Config => folder.to_owned(),
        FileType::Pack => format!("{folder}/{}/{}", id.get(..2).unwrap_or_default(), id.as_str()),
        _ => format!("{folder}/{}", id.as_str()),
    }
}

/// A size as rustic_core takes it.
pub fn size(bytes: u64) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// The files of a kind with their sizes. Files of other programs are left out.
pub fn list(store: &Store, kind: FileType) -> Result<Vec<(Id, u32)>, Error> {
    if kind == FileType::Config {
        let config = store.read(folder(kind))?;
        return Ok(config.map(|config| (Id::default(), size(config.len() as u64))).into_iter().collect());
    }
    Ok(store.list(folder(kind))?.into_iter().map(|file| (file.id, size(file.bytes))).collect())
}

/// Decides whether the repository may still be changed.
struct Guard {
    lock: Option<Watch>,
    failure: OnceLock<Error>,
}

impl Guard {
    fn fail(&self, error: Error) {
        self.failure.get_or_init(|| error);
    }

    fn check(&self) -> Result<(), Error> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    fn confirm(&self) -> Result<(), Error> {
        self.check().and_then(|()| self.lock.as_ref().map_or(Ok(()), Watch::confirm))
    }
}

pub struct Backend {
    store: Store,
    guard: Arc<Guard>,
    uploads: Uploads,
    /// Takes the place of a configuration that is missing or damaged.
    config: Option<Bytes>,
    /// Damaged files, which are left out of lists.
    hidden: OnceLock<BTreeSet<Id>>,
    /// The files of the index that were read once. The survey reads them all, and then rustic_core does.
    index_files: Mutex<BTreeMap<Id, Bytes>>,
    packs_read: Mutex<BTreeSet<Id>>,
}

impl Backend {
    pub fn new(store: Store, lock: Option<Watch>, config: Option<Bytes>) -> Self {
        Self {
            store,
            guard: Arc::new(Guard { lock, failure: OnceLock::new() }),
            uploads: Uploads::default(),
            config,
            hidden: OnceLock::new(),
            index_files: Mutex::default(),
            packs_read: Mutex::default(),
        }
    }

    pub fn hide(&self, files: BTreeSet<Id>) {
        self.hidden.get_or_init(|| files);
    }

    /// The packs from which rustic_core has read since the last call. Its errors do not name a damaged one.
    pub fn take_packs_read(&self) -> BTreeSet<Id> {
        std::mem::take(&mut *ignore_poison(self.packs_read.lock()))
    }

    /// Returns the first failure so far.
    pub fn check(&self) -> Result<(), Error> {
        self.guard.check()
    }

    /// Waits for the packs that are under way, and returns the first failure.
    pub fn settle(&self) -> Result<(), Error> {
        self.uploads.wait();
        self.check()
    }

    /// Checks that all packs are stored, that nothing has failed, and that the lock has been held without a
    /// gap.
    pub fn confirm(&self) -> Result<(), Error> {
        self.settle().and_then(|()| self.guard.confirm())
    }

    /// Writes a pack in the background.
    pub fn begin_upload(&self, name: String, parts: Vec<Bytes>) -> Result<(), Error> {
        self.check()?;
        let (store, guard) = (self.store.clone(), Arc::clone(&self.guard));
        self.uploads.begin(move || {
            if let Err(error) = guard.confirm().and_then(|()| store.write(&name, parts)) {
                guard.fail(error);
            }
        })
    }

    /// Writes a snapshot or a file of the index, once all packs are stored. Returns its id.
    pub fn add_file(&self, kind: FileType, sealed: Vec<u8>) -> Result<Id, Error> {
        self.confirm()?;
        let id = digest(&sealed);
        let name = path(kind, &id);
        // The lock can be lost while a slow write is under way.
        let written = self.store.write(&name, vec![sealed.into()]).and_then(|()| self.confirm());
        // Another backup may rely on a file of the index already.
        if written.is_err() && kind == FileType::Snapshot {
            self.store.delete(&name).ok();
        }
        written.map(|()| id)
    }

    fn noted<T>(&self, result: Result<T, Error>) -> RusticResult<T> {
        result.map_err(|error| {
            self.guard.fail(error.clone());
            RusticError::from(ErrorKind::Backend, error)
        })
    }
}

fn missing(name: &str) -> Box<RusticError> {
    RusticError::new(ErrorKind::Backend, format!("{name} is missing or cut off"))
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.store.address()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        if kind == FileType::Config && self.config.is_some() {
            return Ok(vec![(Id::default(), 0)]);
        }
        let mut files = self.noted(list(&self.store, kind))?;
        files.retain(|(id, _)| self.hidden.get().is_none_or(|hidden| !hidden.contains(id)));
        Ok(files)
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        if let Some(config) = self.config.as_ref().filter(|_| kind == FileType::Config) {
            return Ok(config.clone());
        }
        let name = path(kind, id);
        let read = || self.noted(self.store.read(&name));
        if kind != FileType::Index {
            return read()?.ok_or_else(|| missing(&name));
        }
        if let Some(content) = ignore_poison(self.index_files.lock()).remove(id) {
            return Ok(content);
        }
        // restic also refuses a file of the index that has the content of another one.
        let content = read()?.filter(|content| digest(content) == *id).ok_or_else(|| missing(&name))?;
        ignore_poison(self.index_files.lock()).insert(*id, content.clone());
        Ok(content)
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        _: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        ignore_poison(self.packs_read.lock()).extend((kind == FileType::Pack).then_some(*id));
        let (name, start) = (path(kind, id), u64::from(offset));
        let part = self.noted(self.store.read_part(&name, start..start + u64::from(length)))?;
        if part.len() == length as usize { Ok(part) } else { Err(missing(&name)) }
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        path(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let (name, parts) = (path(kind, id), content.into_vec());
        match kind {
            FileType::Pack => self.noted(self.begin_upload(name, parts)),
            _ => self.noted(self.confirm().and_then(|()| self.store.write(&name, parts))),
        }
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.noted(self.confirm().and_then(|()| self.store.delete(&path(kind, id))))
    }
}
