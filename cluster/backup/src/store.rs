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
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, fstatvfs, open, utimensat};
use tokio::runtime::Runtime;

use crate::folder::{self, Listed};
use crate::{Bucket, Error, Patience, cause};

/// Damaged files are moved to this folder. An expert may still recover something from them.
const DAMAGED: &str = "damaged";
/// The folder of the packs. Only its files are in groups.
pub const PACKS: &str = "data";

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

    /// The path of a file on this host, if the root is a folder.
    fn local(&self, name: &str) -> PathBuf {
        format!("/{}", self.path(name)).into()
    }

    /// How many more bytes the target takes, if it tells.
    pub(crate) fn room(&self) -> Option<u64> {
        let status = fstatvfs(self.folder.as_deref()?).ok().filter(|status| status.f_blocks > 0)?;
        Some(status.f_bavail.saturating_mul(status.f_frsize))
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

    /// The files in a folder of a repository. Those of other programs are left out.
    pub(crate) fn list(&self, name: &str) -> Result<Vec<Listed>, Error> {
        let is_grouped = name == PACKS;
        if self.is_folder() {
            return self.run("list", name, async {
                folder::files(&self.local(name), is_grouped).map_err(of_folder)
            });
        }
        let path = self.path(name);
        let (all, start): (Vec<ObjectMeta>, _) =
            (self.run("list", name, self.objects.list(Some(&path)).try_collect())?, format!("{path}/"));
        let own = all.into_iter().filter_map(|file| {
            let location: &str = file.location.as_ref();
            let id = folder::id_at(location.strip_prefix(&start)?, is_grouped)?;
            Some(Listed { id, bytes: file.size, times: [(file.last_modified.timestamp(), 0); 2] })
        });
        Ok(own.collect())
    }

    /// The names of the folders in a folder.
    pub(crate) fn folders(&self, name: &str) -> Result<Vec<String>, Error> {
        if self.is_folder() {
            return self.run("list", name, async { folder::folders(&self.local(name)).map_err(of_folder) });
        }
        let found = self.run("list", name, self.objects.list_with_delimiter(Some(&self.path(name))))?;
        Ok(found.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Deletes the packs that killed processes were writing.
    pub(crate) fn delete_partial_packs(&self) -> Result<(), Error> {
        if !self.is_folder() {
            return Ok(());
        }
        let request = async {
            let partial = folder::partial_packs(&self.local(PACKS));
            partial.and_then(|paths| paths.into_iter().try_for_each(fs::remove_file)).map_err(of_folder)
        };
        self.change("delete partial files in", PACKS, request)
    }

    /// Gives a file the present time of the target's clock.
    pub(crate) fn touch(&self, name: &str) -> Result<(), Error> {
        if !self.is_folder() {
            return self.read(name)?.map_or(Ok(()), |content| self.write(name, vec![content]));
        }
        // On NFS, a new file in its place would break the reads of other hosts.
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        let request = async {
            utimensat(CWD, self.local(name), &times, AtFlags::empty())
                .map_err(|error| of_folder(error.into()))
        };
        self.change("write", name, request)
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
        // A request needs its content in one piece. Joining it there would keep the parts in memory too.
        let content = if self.is_folder() || parts.len() == 1 {
            PutPayload::from_iter(parts)
        } else {
            let whole = parts.concat();
            drop(parts);
            whole.into()
        };
        let path = self.path(name);
        let request = async {
            match self.objects.put(&path, content.clone()).await {
                // An upload that stalls uses up the time in which `object_store` would repeat it.
                Err(error) if cause::is_unanswered(&error) => self.objects.put(&path, content).await,
                other => other,
            }
        };
        self.change("write", name, request).map(drop)
    }

    /// Begins to write a file, and gives up without an error after `time`.
    pub(crate) fn write_for(&self, name: &str, content: Bytes, time: Duration) -> Result<(), Error> {
        let path = self.path(name);
        let request = async {
            let written = tokio::time::timeout(time, self.objects.put(&path, content.into())).await;
            written.map_or(Ok(()), |written| written.map(drop))
        };
        self.change("write", name, request)
    }

    /// A bucket has no empty folders.
    pub(crate) fn delete_empty_folder(&self, name: &str) {
        if self.is_folder() {
            self.change("delete", name, async { fs::remove_dir(self.local(name)).map_err(of_folder) }).ok();
        }
    }

    /// Deletes a file, if it exists.
    pub(crate) fn delete(&self, name: &str) -> Result<(), Error> {
        self.change("delete", name, async { present(self.objects.delete(&self.path(name)).await) }).map(drop)
    }

    /// Takes a damaged file out of its repository, if it exists.
    pub(crate) fn set_aside(&self, name: &str) -> Result<(), Error> {
        let new = format!("{DAMAGED}/{name}");
        // A bucket is tried only with reads, writes and deletions, so this does not ask it for a copy.
        if !self.is_folder() {
            let Some(content) = self.read(name)? else { return Ok(()) };
            return self.write(&new, vec![content]).and_then(|()| self.delete(name));
        }
        let request = async { present(self.objects.rename(&self.path(name), &self.path(&new)).await) };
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
