//! Files in a folder or a bucket, with blocking calls.

use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use blixard_http_client::Client;
use blixard_util::locks::ignore_poison;
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};
use rustix::fs::{Mode, OFlags, open};
use tokio::runtime::Runtime;

use crate::{Bucket, Error, Patience, cause};

/// A folder, or a part of a bucket. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    runtime: Arc<Runtime>,
    root: String,
    /// The root, if it is a folder.
    folder: Option<Arc<OwnedFd>>,
    prefix: Path,
    is_read_only: bool,
    /// How many requests are under way, and since when none has ended.
    waiting: Arc<Mutex<(usize, Instant)>>,
}

impl Store {
    /// Opens a folder, which must exist. It stays open, and all paths lead through its descriptor. So nothing
    /// is written to the mount point if the folder is unmounted meanwhile.
    pub fn folder(path: &std::path::Path) -> Result<Self, Error> {
        let root = path.display().to_string();
        let folder = open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let folder = folder.map_err(|error| Error::Target {
            operation: "open",
            place: root.clone(),
            cause: cause::explain(&of_folder(error.into())),
        })?;
        let objects = LocalFileSystem::new().with_fsync(true);
        Ok(Self { folder: Some(Arc::new(folder)), ..Self::new(Ok(objects), root)? })
    }

    /// Opens a bucket. It sends no request yet.
    pub fn bucket(bucket: &Bucket, client: Client, patience: Patience) -> Result<Self, Error> {
        let root = format!("s3:{}/{}", bucket.endpoint.trim_end_matches('/'), bucket.name);
        Self::new(bucket.connect(client, patience), root)
    }

    fn new(objects: object_store::Result<impl ObjectStore>, root: String) -> Result<Self, Error> {
        let refused =
            |error| Error::Target { operation: "open", place: root.clone(), cause: cause::explain(&error) };
        let objects = Arc::new(objects.map_err(refused)?);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        Ok(Self {
            objects,
            runtime: Arc::new(runtime.map_err(Error::thread)?),
            root,
            folder: None,
            prefix: Path::default(),
            is_read_only: false,
            waiting: Arc::new(Mutex::new((0, Instant::now()))),
        })
    }

    /// The part below a relative path, which need not exist yet.
    pub fn below(&self, path: &str) -> Result<Self, Error> {
        let parsed =
            Path::parse(path).map_err(|_| Error::Invalid(format!("{path:?} is not a plain path")))?;
        Ok(Self { prefix: self.prefix.parts().chain(parsed.parts()).collect(), ..self.clone() })
    }

    /// The same store, which refuses every change.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { is_read_only: true, ..self }
    }

    /// Its address, as restic's option `--repo` takes it.
    pub fn address(&self) -> String {
        format!("{}/{}", self.root, self.prefix).trim_end_matches('/').to_owned()
    }

    /// How long a folder has left all requests unanswered. Unlike those to a bucket, they have no time limit.
    pub fn hanging_for(&self) -> Duration {
        let (count, since) = *ignore_poison(self.waiting.lock());
        if self.is_folder() && count > 0 { since.elapsed() } else { Duration::ZERO }
    }

    pub(crate) fn prefix(&self) -> &str {
        self.prefix.as_ref()
    }

    fn path(&self, name: &str) -> Path {
        let root =
            self.folder.as_ref().map(|folder| Path::from(format!("proc/self/fd/{}", folder.as_raw_fd())));
        root.unwrap_or_default().parts().chain(self.prefix.parts()).chain(Path::from(name).parts()).collect()
    }

    pub(crate) fn is_folder(&self) -> bool {
        self.folder.is_some()
    }

    /// The files below a folder, if the root is one.
    fn local_files(&self, folder: &str) -> object_store::Result<Vec<(PathBuf, u64)>> {
        list_folder(format!("/{}", self.path(folder)).as_ref()).map_err(of_folder)
    }

    fn run<T>(
        &self,
        operation: &'static str,
        name: &str,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        let mut waiting = ignore_poison(self.waiting.lock());
        *waiting = (waiting.0 + 1, if waiting.0 == 0 { Instant::now() } else { waiting.1 });
        drop(waiting);
        let result = self.runtime.block_on(request);
        let mut waiting = ignore_poison(self.waiting.lock());
        *waiting = (waiting.0 - 1, Instant::now());
        result.map_err(|error| Error::Target {
            operation,
            place: format!("{}/{name}", self.address()),
            cause: cause::explain(&error),
        })
    }

    /// Like [`Self::run`], for a request that changes the target.
    fn change<T>(
        &self,
        operation: &'static str,
        name: &str,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        if self.is_read_only {
            let (place, cause) = (format!("{}/{name}", self.address()), "the target is read-only".into());
            return Err(Error::Target { operation, place, cause });
        }
        self.run(operation, name, request)
    }

    /// The names and sizes of the files in a folder and below it.
    pub(crate) fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, Error> {
        if self.is_folder() {
            let found = async { self.local_files(folder) };
            let name = |path: PathBuf| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            return Ok(self
                .run("list", folder, found)?
                .into_iter()
                .map(|(it, size)| (name(it), size))
                .collect());
        }
        let found = self.objects.list(Some(&self.path(folder)));
        let found = found.map_ok(|file| (file.location.filename().unwrap_or_default().to_owned(), file.size));
        self.run("list", folder, found.try_collect())
    }

    /// The names of the folders in a folder.
    pub(crate) fn folders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let found = self.run("list", folder, self.objects.list_with_delimiter(Some(&self.path(folder))))?;
        Ok(found.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Deletes what killed processes were writing in a folder. `object_store` ends such names with `#1`.
    pub(crate) fn delete_partial_files(&self, folder: &str) -> Result<(), Error> {
        if !self.is_folder() {
            return Ok(());
        }
        let is_partial = |path: &PathBuf| {
            let parts = path.file_name().and_then(|name| name.to_str()?.split_once('#'));
            parts.is_some_and(|(id, n)| id.parse::<rustic_core::Id>().is_ok() && n.parse::<u32>().is_ok())
        };
        let request = async {
            let files = self.local_files(folder)?;
            files
                .into_iter()
                .map(|(path, _)| path)
                .filter(is_partial)
                .try_for_each(fs::remove_file)
                .map_err(of_folder)
        };
        self.change("delete partial files in", folder, request)
    }

    /// The content of a file, if it exists.
    pub(crate) fn read(&self, name: &str) -> Result<Option<Bytes>, Error> {
        let request = async { self.objects.get(&self.path(name)).await?.bytes().await };
        self.run("read", name, async { present(request.await) })
    }

    /// As much of a range as the file has.
    pub(crate) fn read_part(&self, name: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let path = self.path(name);
        let request = async {
            match present(self.objects.get_range(&path, range.clone()).await) {
                Err(error) if !cause::is_unanswered(&error) => match self.objects.head(&path).await {
                    Ok(file) if file.size <= range.start => Ok(None),
                    _ => Err(error),
                },
                other => other,
            }
        };
        Ok(self.run("read", name, request)?.unwrap_or_default())
    }

    /// Creates or replaces a file in one step. It is durable when this returns.
    pub(crate) fn write(&self, name: &str, parts: Vec<Bytes>) -> Result<(), Error> {
        let (path, content) = (self.path(name), PutPayload::from_iter(parts));
        let request = async {
            match self.objects.put(&path, content.clone()).await {
                // An upload that stalls uses up the time in which `object_store` would repeat it.
                Err(error) if cause::is_unanswered(&error) => self.objects.put(&path, content).await,
                other => other,
            }
        };
        self.change("write", name, request).map(drop)
    }

    /// Deletes a file, if it exists.
    pub(crate) fn delete(&self, name: &str) -> Result<(), Error> {
        self.change("delete", name, async { present(self.objects.delete(&self.path(name)).await) }).map(drop)
    }

    /// Renames a file, if it exists.
    pub(crate) fn rename(&self, name: &str, new: &str) -> Result<(), Error> {
        let request = async { present(self.objects.rename(&self.path(name), &self.path(new)).await) };
        self.change("rename", name, request).map(drop)
    }
}

fn present<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(error) if cause::is_absent(&error) => Ok(None),
        other => other.map(Some),
    }
}

fn of_folder(error: io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "folder", source: error.into() }
}

/// `object_store` leaves out a file whose status cannot be read. A prune would then delete needed data.
fn list_folder(path: &std::path::Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        match fs::metadata(entry.path()) {
            Ok(status) if status.is_dir() => found.extend(list_folder(&entry.path())?),
            Ok(status) => found.push((entry.path(), status.len())),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !entry.path().is_symlink() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}
