//! The calls.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::process::{Items, Process, failed};
use crate::protocol::{self, DESCRIPTION_BYTES_MAX, Operation, Request};
use crate::{Damage, Described, Error, ErrorKind, NewSnapshot, Progress, Saved, Snapshot, Target, Upkeep};

const PROGRAM: &str = "blixard-backup";

/// Runs the program once for each call. Dropping the future of a call ends its process.
///
/// All calls except [`Self::prepare`] fail with [`ErrorKind::NotPrepared`] if the target has no marker, and
/// with [`ErrorKind::WrongKey`] if the marker was made with another key. A repository is named `cluster` or
/// `projects/NAME`.
#[derive(Debug, Clone)]
pub struct Worker {
    program: PathBuf,
}

impl Worker {
    /// Uses the program at this path.
    pub fn new(program: PathBuf) -> Self {
        Self { program }
    }

    /// Uses `BLIXARD_BACKUP_PROGRAM`, or else `blixard-backup` in the folder of the running program.
    pub fn beside_this_program() -> Self {
        let chosen = std::env::var_os("BLIXARD_BACKUP_PROGRAM").filter(|path| !path.is_empty());
        // After an upgrade, Linux adds ` (deleted)` to the file name, but the folder is still right.
        let beside = || std::env::current_exe().unwrap_or_else(|_| "/".into()).with_file_name(PROGRAM);
        Self::new(chosen.map_or_else(beside, PathBuf::from))
    }

    /// Proves within 15 seconds that this host can write, read and delete in the target. Creates the marker
    /// if there is none. A folder must exist. Of a read-only target, it only checks the marker.
    pub async fn prepare(&self, target: &Target) -> Result<(), Error> {
        self.plain::<IgnoredAny>(target, "", Operation::Prepare).await.map(drop)
    }

    /// The names of the repositories, in alphabetical order.
    pub async fn repositories(&self, target: &Target) -> Result<Vec<String>, Error> {
        self.plain(target, "", Operation::Repositories).await
    }

    /// Saves a snapshot, and first creates the repository if there is none. Afterwards it merges the small
    /// files of the index, if there are many and the repository is not in use.
    pub async fn save(
        &self,
        target: &Target,
        repository: &str,
        new: NewSnapshot,
        progress: &Progress,
    ) -> Result<Saved, Error> {
        let (operation, files) = to_save(new)?;
        single(bare(self.call(target, repository, operation, files, progress).await?))
    }

    /// Begins a series of snapshots. It starts no process yet.
    pub fn series(&self) -> Series {
        Series { program: self.program.clone(), open: Mutex::default() }
    }

    /// The snapshots, the oldest first. A repository that does not exist has none.
    pub async fn list(&self, target: &Target, repository: &str) -> Result<Vec<Snapshot>, Error> {
        self.plain(target, repository, Operation::List).await
    }

    /// What these snapshots contain, in the order of `ids`. It fails if any of them cannot be read.
    pub async fn describe(
        &self,
        target: &Target,
        repository: &str,
        ids: &[String],
    ) -> Result<Vec<Described>, Error> {
        let operation = Operation::Describe { ids: ids.to_vec() };
        let items = self.call(target, repository, operation, Vec::new(), &Progress::default()).await?;
        Ok(items.into_iter().map(|(disks, description)| Described { description, disks }).collect())
    }

    /// Replaces the content of a regular file with a disk, and flushes it. Zeros become holes.
    pub async fn restore(
        &self,
        target: &Target,
        repository: &str,
        id: &str,
        disk: &str,
        to: &File,
        progress: &Progress,
    ) -> Result<(), Error> {
        let operation = Operation::Restore { id: id.into(), disk: disk.into() };
        self.call::<IgnoredAny>(target, repository, operation, passed(to, disk)?, progress).await.map(drop)
    }

    /// Like [`Self::restore`], but leaves holes where data is lost.
    pub async fn salvage(
        &self,
        target: &Target,
        repository: &str,
        id: &str,
        disk: &str,
        to: &File,
        progress: &Progress,
    ) -> Result<Damage, Error> {
        let operation = Operation::Salvage { id: id.into(), disk: disk.into() };
        single(bare(self.call(target, repository, operation, passed(to, disk)?, progress).await?))
    }

    /// Answers requests for parts of a disk on a socket, as [`blixard_util::remote_disk`] describes, until
    /// its other end is closed.
    pub async fn serve(
        &self,
        target: &Target,
        repository: &str,
        id: &str,
        disk: &str,
        socket: OwnedFd,
    ) -> Result<(), Error> {
        let (operation, progress) =
            (Operation::Serve { id: id.into(), disk: disk.into() }, Progress::default());
        self.call::<IgnoredAny>(target, repository, operation, vec![socket], &progress).await.map(drop)
    }

    /// Reads all data of these snapshots. Returns the id and the damage for each damaged disk. If it can lock
    /// the repository, it takes damaged data out of the index, so that the next backup stores it again.
    pub async fn verify(
        &self,
        target: &Target,
        repository: &str,
        ids: &[String],
        progress: &Progress,
    ) -> Result<Vec<(String, Damage)>, Error> {
        let operation = Operation::Verify { ids: ids.to_vec() };
        self.call(target, repository, operation, Vec::new(), progress).await.map(bare)
    }

    /// Removes those of these snapshots that exist. Their data takes room until an upkeep prunes it.
    pub async fn remove(&self, target: &Target, repository: &str, ids: &[String]) -> Result<(), Error> {
        self.plain::<IgnoredAny>(target, repository, Operation::Remove { ids: ids.to_vec() }).await.map(drop)
    }

    /// Checks share `n` of `m` of the packs, repairs what is damaged, and then prunes if asked. Any `m`
    /// consecutive values of `n` cover all packs. If `m` is 0, it reads no pack.
    pub async fn upkeep(
        &self,
        target: &Target,
        repository: &str,
        prune: bool,
        scrub_share: (u32, u32),
    ) -> Result<Upkeep, Error> {
        let (share, shares) = scrub_share;
        single(self.plain(target, repository, Operation::Upkeep { prune, share, shares }).await?)
    }

    async fn plain<T: DeserializeOwned + Send + 'static>(
        &self,
        target: &Target,
        repository: &str,
        operation: Operation,
    ) -> Result<Vec<T>, Error> {
        self.call(target, repository, operation, Vec::new(), &Progress::default()).await.map(bare)
    }

    async fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        target: &Target,
        repository: &str,
        operation: Operation,
        files: Vec<OwnedFd>,
        progress: &Progress,
    ) -> Result<Items<T>, Error> {
        let request = request(target, repository, operation, files.len());
        Ok(Process::new(self.program.clone())?.call(request, files, progress.clone()).await?.0)
    }
}

/// Saves snapshots one after the other with one process, which takes one lock and reads the index once. The
/// process ends with this value, or with a call that fails or is dropped. The next call then starts another.
pub struct Series {
    program: PathBuf,
    open: Mutex<Option<(Target, String, Process<Saved>)>>,
}

impl Series {
    /// Whether a process has a repository open.
    pub fn is_open(&self) -> bool {
        ignore_poison(self.open.lock()).is_some()
    }

    /// Like [`Worker::save`], but it merges nothing.
    pub async fn save(
        &self,
        target: &Target,
        repository: &str,
        new: NewSnapshot,
        progress: &Progress,
    ) -> Result<Saved, Error> {
        let (operation, files) = to_save(new)?;
        let open = ignore_poison(self.open.lock()).take();
        let process = match open.filter(|open| open.0 == *target && open.1 == repository) {
            Some((.., process)) => process,
            None => {
                let begin = request(target, repository, Operation::Series, 0);
                Process::new(self.program.clone())?.call(begin, Vec::new(), Progress::default()).await?.1
            }
        };
        let request = request(target, repository, operation, files.len());
        let (items, process) = process.call(request, files, progress.clone()).await?;
        *ignore_poison(self.open.lock()) = Some((target.clone(), repository.to_owned(), process));
        single(bare(items))
    }
}

fn request(target: &Target, repository: &str, operation: Operation, descriptors: usize) -> Request {
    Request { target: target.clone(), repository: repository.to_owned(), operation, descriptors }
}

fn to_save(new: NewSnapshot) -> Result<(Operation, Vec<OwnedFd>), Error> {
    let NewSnapshot { time_ms, subject, tags, description, disks, base } = new;
    if description.len() > DESCRIPTION_BYTES_MAX {
        let message = format!("the description of {subject} has more than {DESCRIPTION_BYTES_MAX} bytes");
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    let attached = protocol::attach(&description);
    drop(description);
    let mut files = vec![attached.map_err(|error| failed(format!("cannot pass a description: {error}")))?];
    let (disks, more): (Vec<_>, Vec<_>) =
        disks.into_iter().map(|disk| ((disk.name, disk.changed, disk.modified), disk.file)).unzip();
    files.extend(more);
    Ok((Operation::Save { time_ms, subject, tags, disks, base }, files))
}

fn passed(file: &File, disk: &str) -> Result<Vec<OwnedFd>, Error> {
    let refused = |error| Error::new(ErrorKind::Disk, format!("cannot pass the disk {disk:?}: {error}"));
    Ok(vec![file.try_clone().map_err(refused)?.into()])
}

fn bare<T>(items: Items<T>) -> Vec<T> {
    items.into_iter().map(|(item, _)| item).collect()
}

fn single<T>(mut items: Vec<T>) -> Result<T, Error> {
    items.pop().ok_or_else(|| failed(format!("{PROGRAM} has sent no result")))
}
