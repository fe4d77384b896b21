//! Imports uploads, and files of the host, into the content store. An [`Import`] blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::health::HealthSpec;
use blixard_api::image::ImageConfig;
use blixard_api::{ProjectName, UPLOAD_BYTES_MAX};
use blixard_images::{ImageSource, ImportError, ImportedImage, Limits};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::health::{TIME_MS_MAX, TIME_MS_MIN};
use tempfile::NamedTempFile;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::blobs::{BlobError, BlobStore};
use super::pull::Pulls;
use super::room::Room;
use super::turns::Turns;
use super::upgrade::{StoredInit, possible_retries};
use crate::clock;
use crate::state::ImageRecord;
use crate::state::content::keepers::Needed;

/// Disk space that imports leave free for the log and the state, in bytes.
pub const FREE_BYTES_MIN: u64 = 256 << 20;

/// How long content stays if no record names it, unless its record was removed. It may still be needed: the
/// state may be older than the log, and an upload whose outcome is unknown may still be committed. On a disk
/// that is nearly full the time is shorter.
const UNNEEDED_MIN: Duration = Duration::from_secs(24 * 60 * 60);
const UNNEEDED_MIN_WHEN_FULL: Duration = Duration::from_secs(10 * 60);
/// How long unneeded content that only other nodes keep stays here at least.
const SPARE_MIN: Duration = Duration::from_secs(60 * 60);
/// Most uploads that are imported at the same time. Each needs a thread, disk space, and up to 512
/// MiB of memory.
pub const UPLOADS_MAX: usize = 3;
/// How long a further upload waits for its turn.
const PLACE_TIME_MAX: Duration = Duration::from_secs(5 * 60);
/// Most archives that are written at the same time. Each needs a thread.
const SAVES_MAX: usize = 8;
/// Most images that are fetched from other nodes for archives at the same time. It is one, because the next
/// archive may need the same image.
const FETCHES_MAX: usize = 1;
/// Most disks that are imported as volumes at the same time. Each needs a thread and disk space.
const IMPORTS_MAX: usize = 3;
/// Most images that are converted at the same time. It is one, because the next request may need the same.
const CONVERSIONS_MAX: usize = 1;
/// Most volumes that are exported at the same time. The host's disk has a copy of each meanwhile.
const EXPORTS_MAX: usize = 4;

fn beside(wanted: u64) -> String {
    if wanted == 0 { String::new() } else { format!(" beside the {} MiB to store", wanted.div_ceil(1 << 20)) }
}

/// Why an import failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportFailure {
    /// There is not enough disk space.
    #[error("there is not enough space for images: the node's disk has {} MiB free, and {} MiB must stay free{}",
        .free >> 20,
        FREE_BYTES_MIN >> 20,
        beside(*wanted)
    )]
    NoSpace {
        /// Free bytes.
        free: u64,
        /// Needed bytes, as far as known.
        wanted: u64,
    },
    /// The image is far larger than the bytes that a quota leaves.
    #[error("the image does not fit into the {} MiB that the quota of its project leaves", .0 >> 20)]
    OverQuota(u64),
    /// The upload is not a valid image.
    #[error("cannot import this image")]
    Image(#[source] blixard_images::ImportError),
    /// The image cannot be converted for a kernel without EROFS.
    #[error("cannot convert the image to ext4, which the VM needs because its kernel has no EROFS")]
    Convert(#[source] Box<blixard_images::ConvertError>),
    /// The upload is not a valid kernel bundle.
    #[error("cannot import this kernel")]
    Kernel(#[source] Box<blixard_images::kernel::BundleError>),
    /// The host's own kernel cannot be imported.
    #[error("cannot import the kernel of this host")]
    HostKernel(#[source] Box<blixard_images::kernel::CollectError>),
    /// The image has no kernel that can be imported.
    #[error("cannot import the kernel of this image")]
    ImageKernel(#[source] Box<blixard_images::kernel::CollectError>),
    /// The initramfs cannot be built from the modules.
    #[error("cannot build an initramfs from these modules")]
    Initramfs(#[source] blixard_images::InitramfsError),
    /// The init program of guests cannot be read.
    #[error("cannot read {path}, the init program of guests (see --init)")]
    Init {
        /// The expected path.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The content cannot be stored.
    #[error("cannot store the imported content")]
    Keep(#[source] BlobError),
    /// A temporary file cannot be created or written.
    #[error("cannot create or write a temporary file")]
    Temporary(#[source] io::Error),
}

impl ImportFailure {
    /// Returns what the user can do.
    pub fn suggestion(&self) -> Option<String> {
        match self {
            // These messages say what can be done.
            Self::Image(ImportError::Disk(_)) => None,
            Self::Image(_) => Some(
                "upload a tar of a root file system, a tar of an OCI layout, the output of docker save, or a raw or \
                 qcow2 disk"
                    .into(),
            ),
            Self::Kernel(_) | Self::Initramfs(_) => {
                Some("create the upload with: blixard kernel import".into())
            }
            Self::HostKernel(error) => {
                Some(error.suggestion().unwrap_or_else(|| "sudo blixard kernel import".into()))
            }
            Self::Init { .. } => Some("install blixard-init beside blixard-node".into()),
            Self::Convert(_) => {
                Some("use a kernel with EROFS: blixard kernel import --kernel FILE --modules DIR".into())
            }
            Self::NoSpace { .. } | Self::OverQuota(_) | Self::Keep(_) | Self::Temporary(_) | Self::ImageKernel(_) => None,
        }
    }

    /// Returns true if a cause is a full disk.
    pub fn is_full_disk(&self) -> bool {
        let kinds = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        matches!(self, Self::NoSpace { .. }) || kinds.into_iter().any(|kind| has_kind(self, kind))
    }

    /// Returns true if a cause is an upload that did not arrive in time.
    pub fn is_timeout(&self) -> bool {
        has_kind(self, io::ErrorKind::TimedOut)
    }

    /// Returns true if the cause is on this node, not in the upload.
    pub fn is_ours(&self) -> bool {
        matches!(self, Self::Keep(_) | Self::Temporary(_) | Self::Init { .. })
    }
}

fn has_kind(error: &ImportFailure, kind: io::ErrorKind) -> bool {
    let mut at: Option<&dyn Error> = Some(error);
    while let Some(error) = at {
        if error.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == kind) {
            return true;
        }
        at = error.source();
    }
    false
}

/// Imports content into one store. Clones share the same importer.
#[derive(Clone)]
pub struct Importer {
    blobs: BlobStore,
    init: Option<Arc<StoredInit>>,
    /// Stored content that no record may name yet, with the number of imports that hold it. Locked
    /// during a sweep.
    unnamed: Arc<Mutex<BTreeMap<Digest, usize>>>,
    /// Limits how many uploads are imported at the same time.
    uploads: Arc<Semaphore>,
    /// Limits how many archives are written at the same time.
    saves: Arc<Semaphore>,
    /// Limits how many images are fetched for archives at the same time.
    fetches: Arc<Semaphore>,
    /// Limits how many disks are imported as volumes at the same time.
    imports: Arc<Semaphore>,
    /// Limits how many volumes are exported at the same time.
    exports: Arc<Semaphore>,
    /// Limits how many images are converted at the same time.
    conversions: Arc<Semaphore>,
    pulls: Option<Arc<Pulls>>,
    pub(crate) turns: Turns,
}

/// One import. Sweeps do not remove its content until it is dropped, which must be after a record
/// names the content.
pub struct Import {
    importer: Importer,
    kept: Vec<Digest>,
    /// What the quota leaves for the image.
    pub(crate) room: Room,
    /// Released when the import is dropped.
    _place: Option<OwnedSemaphorePermit>,
}

impl Importer {
    /// Creates an importer into this store.
    pub fn new(blobs: BlobStore) -> Self {
        let [uploads, saves, fetches, imports, exports] =
            [UPLOADS_MAX, SAVES_MAX, FETCHES_MAX, IMPORTS_MAX, EXPORTS_MAX]
                .map(|places| Arc::new(Semaphore::new(places)));
        let conversions = Arc::new(Semaphore::new(CONVERSIONS_MAX));
        Self {
            blobs,
            init: None,
            unnamed: Arc::default(),
            uploads,
            saves,
            fetches,
            imports,
            exports,
            conversions,
            pulls: None,
            turns: Turns::default(),
        }
    }

    /// Lets the importer also pull images.
    #[must_use]
    pub fn pulling(self, pulls: Pulls) -> Self {
        Self { pulls: Some(Arc::new(pulls)), ..self }
    }

    /// Lets the importer store an init in kernels during an upgrade.
    #[must_use]
    pub(crate) fn storing(self, init: StoredInit) -> Self {
        Self { init: Some(Arc::new(init)), ..self }
    }

    /// The pulls of this node, if it pulls images.
    pub fn pulls(&self) -> Option<&Arc<Pulls>> {
        self.pulls.as_ref()
    }

    /// The store.
    pub fn blobs(&self) -> &BlobStore {
        &self.blobs
    }

    /// Begins an import of files of this host.
    pub fn begin(&self) -> Import {
        self.begin_at(None)
    }

    fn begin_at(&self, place: Option<OwnedSemaphorePermit>) -> Import {
        Import { importer: self.clone(), kept: Vec::new(), room: Room::default(), _place: place }
    }

    /// Begins the import of an upload or a pulled image, and waits for its turn if necessary. Returns `None`
    /// if that takes minutes.
    pub async fn begin_upload(&self) -> Option<Import> {
        let place = tokio::time::timeout(PLACE_TIME_MAX, Arc::clone(&self.uploads).acquire_owned());
        Some(self.begin_at(Some(place.await.ok()?.ok()?)))
    }

    /// Waits for the turn of an archive that a client wants.
    pub async fn begin_save(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.saves).acquire_owned().await.ok()
    }

    /// Waits for the turn of a disk that becomes a volume. Returns `None` if that takes minutes.
    pub async fn begin_disk(&self) -> Option<OwnedSemaphorePermit> {
        tokio::time::timeout(PLACE_TIME_MAX, Arc::clone(&self.imports).acquire_owned()).await.ok()?.ok()
    }

    /// Waits until an image may be converted.
    pub async fn begin_conversion(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.conversions).acquire_owned().await.ok()
    }

    /// A place for the export of a volume, if one is free.
    pub fn begin_export(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.exports).try_acquire_owned().ok()
    }

    /// Waits until an image may be fetched for an archive.
    pub async fn begin_fetch(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.fetches).acquire_owned().await.ok()
    }

    fn unnamed(&self) -> MutexGuard<'_, BTreeMap<Digest, usize>> {
        ignore_poison(self.unnamed.lock())
    }

    /// Returns the content that this node has not needed for so long that it can go once other nodes have it.
    pub async fn spare(&self) -> Vec<Digest> {
        let blobs = self.blobs.clone();
        let found = tokio::task::spawn_blocking(move || {
            blobs.unneeded_for(if blobs.is_nearly_full() { UNNEEDED_MIN_WHEN_FULL } else { SPARE_MIN })
        });
        found.await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Removes content that no import under way holds and that is not `needed`: at once if a record named it
    /// before, otherwise after a day. Content that only other nodes keep is removed if they are known to
    /// `have` it. An interrupted copy stays for a day, if its content is still needed and missing.
    pub async fn sweep(&self, needed: impl FnOnce() -> Needed + Send + 'static, have: BTreeSet<Digest>) {
        let importer = self.clone();
        let swept = tokio::task::spawn_blocking(move || {
            // While this is locked, imports cannot move new content into the store. Content that a successful
            // import has released already has its record.
            let unnamed = importer.unnamed();
            let needed = needed();
            let after = if importer.blobs.is_nearly_full() { UNNEEDED_MIN_WHEN_FULL } else { UNNEEDED_MIN };
            importer.blobs.pieces().sweep(|digest| {
                let is_needed = needed.here.contains(&digest) || needed.elsewhere.contains(&digest);
                if is_needed && !importer.blobs.has(digest) { after } else { Duration::ZERO }
            });
            importer.blobs.sweep(|digest| {
                let is_elsewhere = needed.elsewhere.contains(&digest);
                if is_elsewhere || needed.here.contains(&digest) {
                    importer.blobs.note_named([digest]);
                }
                if needed.here.contains(&digest) || unnamed.contains_key(&digest) {
                    return None;
                }
                if is_elsewhere {
                    return Some(if have.contains(&digest) { Duration::ZERO } else { Duration::MAX });
                }
                Some(if importer.blobs.take_named(digest) { Duration::ZERO } else { after })
            })
        })
        .await;
        match swept {
            Ok(Ok(0)) => {}
            Ok(Ok(count)) => tracing::info!(count, "removed content that is no longer needed"),
            Ok(Err(error)) => tracing::warn!("cannot remove content: {}", crate::errors::chain(&error)),
            Err(error) => tracing::warn!("cannot remove content: {error}"),
        }
    }

    /// Refuses an upload that cannot fit, before it is read.
    ///
    /// # Errors
    /// [`ImportFailure::NoSpace`].
    pub async fn check_space(&self, wanted: u64) -> Result<(), ImportFailure> {
        self.blobs.make_room(wanted.saturating_add(FREE_BYTES_MIN)).await;
        let Some(free) = self.blobs.free_bytes() else { return Ok(()) };
        let room = free.saturating_sub(FREE_BYTES_MIN);
        if room == 0 || room < wanted { Err(ImportFailure::NoSpace { free, wanted }) } else { Ok(()) }
    }
}

impl Import {
    /// The store.
    pub(super) fn blobs(&self) -> &BlobStore {
        &self.importer.blobs
    }

    /// The init that a new kernel must contain, if any.
    pub(super) fn stored_init(&self) -> Result<Option<Vec<u8>>, ImportFailure> {
        self.importer.init.as_deref().map_or(Ok(None), StoredInit::read)
    }

    /// Moves a finished temporary file into the store.
    pub(crate) fn keep(&mut self, digest: Digest, file: NamedTempFile) -> Result<BlobRef, ImportFailure> {
        *self.importer.unnamed().entry(digest).or_default() += 1;
        self.kept.push(digest);
        let blob = self.blobs().keep(digest, file.path()).map_err(ImportFailure::Keep)?;
        // The file has another name now, so there is no temporary file to remove.
        file.into_temp_path().keep().ok();
        Ok(blob)
    }

    /// Reads an image and stores its file system.
    ///
    /// # Errors
    /// See [`ImportFailure`]. Nothing is left behind.
    pub fn image(&mut self, name: String, source: &mut dyn Read) -> Result<ImageRecord, ImportFailure> {
        let read = |spool: &Path, limits: &Limits, out: &mut File| {
            let source = ImageSource { stream: source, spool };
            blixard_images::import_rootfs(source, limits, out, &mut |_| ())
        };
        Ok(ImageRecord { name, ..self.store(read, || true)? })
    }

    /// Stores the files of an EROFS image as ext4.
    ///
    /// # Errors
    /// See [`ImportFailure`]. Nothing is left behind.
    pub fn convert(&mut self, image: BlobRef) -> Result<BlobRef, ImportFailure> {
        let from = self.blobs().open(image.digest).map_err(ImportFailure::Keep)?;
        let temporary = NamedTempFile::new_in(self.blobs().spool()).map_err(ImportFailure::Temporary)?;
        let mut out: File = temporary.reopen().map_err(ImportFailure::Temporary)?;
        let limits = Limits { free_bytes: FREE_BYTES_MIN, ..Limits::default() };
        let made = blixard_images::convert_to_ext4(from, self.blobs().spool(), &limits, &mut out);
        let made = made.map_err(|error| ImportFailure::Convert(Box::new(error)))?;
        self.keep(Digest::from_bytes(made.sha256), temporary)
    }

    /// Reads the image of an OCI layout and stores its file system, if it is still wanted then. The image has
    /// no name yet.
    ///
    /// # Errors
    /// See [`ImportFailure`]. Nothing is left behind.
    pub fn layout(
        &mut self,
        layout: &Path,
        is_wanted: impl Fn() -> bool,
    ) -> Result<ImageRecord, ImportFailure> {
        let read = |spool: &Path, limits: &Limits, out: &mut File| {
            blixard_images::import_layout(layout, spool, limits, out, &mut |_| ())
        };
        self.store(read, is_wanted)
    }

    /// Stores the file system that `read` writes, if it is still wanted then.
    pub(super) fn store(
        &mut self,
        read: impl FnOnce(&Path, &Limits, &mut File) -> Result<ImportedImage, ImportError>,
        is_wanted: impl Fn() -> bool,
    ) -> Result<ImageRecord, ImportFailure> {
        let temporary = NamedTempFile::new_in(self.blobs().spool()).map_err(ImportFailure::Temporary)?;
        let mut out: File = temporary.reopen().map_err(ImportFailure::Temporary)?;
        let limits =
            Limits { source_bytes: UPLOAD_BYTES_MAX, free_bytes: FREE_BYTES_MIN, ..Limits::default() };
        let made = read(self.blobs().spool(), &self.room.narrow(limits), &mut out)
            .map_err(|error| self.room.explain(error));
        if made.as_ref().is_err_and(ImportFailure::is_full_disk) {
            // The unpacked size is not known in advance, so the next attempt gets all the space.
            self.blobs().layers().clear();
        }
        let made = made?;
        if !is_wanted() {
            return Err(ImportFailure::Temporary(io::ErrorKind::Interrupted.into()));
        }
        let digest = Digest::from_bytes(made.sha256);
        let blob = self.keep(digest, temporary)?;
        Ok(ImageRecord {
            name: String::new(),
            project: ProjectName::default(),
            blob,
            fs: "erofs".into(),
            created_at_ms: clock::now_ms(),
            config: config(made.config),
            source: None,
            ext4: None,
        })
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        let mut unnamed = self.importer.unnamed();
        for digest in &self.kept {
            let left = unnamed.get(digest).map_or(0, |count| count.saturating_sub(1));
            if left == 0 {
                unnamed.remove(digest);
            } else {
                unnamed.insert(*digest, left);
            }
        }
    }
}

fn config(found: blixard_images::ImageConfig) -> ImageConfig {
    let env = found.env.iter().map(|entry| entry.split_once('=').unwrap_or((entry, "")));
    let env: BTreeMap<String, String> =
        env.filter(|(name, _)| !name.is_empty()).map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
    ImageConfig {
        entrypoint: found.entrypoint,
        command: found.cmd,
        env,
        cwd: found.cwd,
        user: found.user,
        labels: found.labels,
        health: found.health.map(health),
        stop_signal: found.stop_signal.unwrap_or_default(),
        volumes: found.volumes,
        exposed_ports: found.exposed_ports,
    }
}

/// Replaces times that are out of range by the nearest possible ones, because users cannot change them
/// in an image.
fn health(found: blixard_images::Healthcheck) -> HealthSpec {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let clamped = |time: Duration| ms(time).clamp(TIME_MS_MIN, TIME_MS_MAX);
    HealthSpec {
        command: Some(found.command),
        interval_ms: found.interval.map(clamped),
        timeout_ms: found.timeout.map(clamped),
        retries: found.retries.map(possible_retries),
        start_period_ms: found.start_period.map(|time| ms(time).min(TIME_MS_MAX)),
        // A VM takes this one only from its specification.
        start_interval_ms: None,
        ..HealthSpec::default()
    }
}
