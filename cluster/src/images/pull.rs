//! Pulls images from registries. Requests of one owner for the same image share one download.

use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_api::image::{Credentials, PullProgress};
use blixard_api::reference::Reference;
use blixard_api::retry::Policy;
use blixard_api::{ProjectName, ProjectStr};
use blixard_registry::{Progress, RegistryError, Report, Resolved, Rules, Wanted};
use blixard_util::locks::ignore_poison;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::registries::LiveRegistries;
use super::room::Room;
use super::tasks::{Tasks, Waiter};
use super::{Import, ImportFailure, Importer};
use crate::resilience::Breakers;
use crate::state::ImageRecord;
use crate::telemetry::meters;
use crate::tuning::Live;
use crate::watch;

/// Shortest time between two reports of a download's progress.
const REPORT_PAUSE: Duration = Duration::from_millis(100);
/// The size from which a layer is freed after the reply, and the most layers for which that is done.
const LARGE_BYTES: u64 = 16 << 20;
const OPEN_MAX: usize = 16;

/// Why an image cannot be pulled.
#[derive(Debug, thiserror::Error)]
pub enum PullFailure {
    /// The registry does not give the image.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The image cannot be imported.
    #[error(transparent)]
    Import(#[from] ImportFailure),
    /// Too many imports are under way.
    #[error("too many images are being imported")]
    Busy,
    /// The import failed unexpectedly, or this node does not pull images.
    #[error("the pull failed unexpectedly: {0}")]
    Unexpected(String),
}

/// The content of a pulled image. Sweeps spare it as long as this is held.
pub struct Pulled {
    /// The image, still without a name.
    pub image: ImageRecord,
    _import: Import,
}

type Shared<K, V> = Tasks<K, Arc<V>, Arc<PullFailure>>;
/// Waits for a step of a pull.
pub type Step<V> = Waiter<Arc<V>, Arc<PullFailure>>;

/// The pulls of this node.
pub struct Pulls {
    registries: LiveRegistries,
    rules: Arc<dyn Rules>,
    resolved: Shared<Question, Resolved>,
    /// By owner and digest of the manifest. Owners share no download, because any registry can send a
    /// manifest whose layers only another one has.
    contents: Shared<(ProjectName, String), Pulled>,
    /// Held while a pulled image is recorded, so that only one of several requests does it.
    pub recording: tokio::sync::Mutex<()>,
}

/// What a registry is asked. Each user's credentials are shown to the registry before that user gets a
/// result.
#[derive(PartialEq)]
struct Question {
    reference: Reference,
    platform: Option<String>,
    /// Digest of the credentials, because a question stays in memory for longer than its request.
    credentials: Option<[u8; 32]>,
    local: bool,
    confined: bool,
}

/// The node's retry policy and circuit breakers, for the registry client.
struct NodeRules {
    tuning: Live,
    breakers: Breakers,
}

impl Rules for NodeRules {
    fn policy(&self) -> Policy {
        self.tuning.get().retry.policy()
    }

    fn tries(&self) -> u32 {
        self.tuning.get().retry.tries
    }

    fn admit(&self, kind: &'static str, name: &str) -> Result<Report, String> {
        let attempt = self.breakers.admit(kind, name, self.tuning.get().breaker);
        let attempt = attempt.map_err(|open| open.to_string())?;
        // Others get this reason, so it must not name this user's image.
        let reason = format!("the {kind} {name} is not available");
        Ok(Box::new(
            move |is_available: bool| {
                if is_available { attempt.succeeded() } else { attempt.failed(&reason) }
            },
        ))
    }
}

impl Pulls {
    /// Pulls from these registries.
    pub fn new(registries: LiveRegistries, tuning: Live, breakers: Breakers) -> Self {
        Self {
            registries,
            rules: Arc::new(NodeRules { tuning, breakers }),
            resolved: Tasks::default(),
            contents: Tasks::default(),
            recording: tokio::sync::Mutex::default(),
        }
    }

    /// Asks the registry which image is meant. While the result is held, others with the same question get
    /// the same result.
    pub fn resolve(self: &Arc<Self>, importer: &Importer, wanted: &Wanted) -> Step<Resolved> {
        let question = Question {
            reference: wanted.reference.clone(),
            platform: wanted.platform.clone(),
            credentials: wanted.credentials.as_ref().map(digest_of),
            local: wanted.local,
            confined: wanted.confined,
        };
        let (pulls, wanted) = (Arc::clone(self), wanted.clone());
        let cache = importer.blobs().layers().clone();
        self.resolved.join(question, |_| async move {
            let resolved = match pulls.registries.current(cache) {
                Ok(registries) => registries.with_rules(Arc::clone(&pulls.rules)).resolve(&wanted).await,
                Err(error) => Err(error),
            };
            resolved.map(Arc::new).map_err(|error| Arc::new(PullFailure::from(error)))
        })
    }

    /// Downloads and imports an image.
    pub fn fetch(
        self: &Arc<Self>,
        importer: &Importer,
        wanted: Wanted,
        image: Arc<Resolved>,
        owner: &ProjectStr,
        room: Room,
    ) -> Step<Pulled> {
        let (pulls, importer) = (Arc::clone(self), importer.clone());
        let owner = owner.to_owned();
        self.contents.join((owner.clone(), image.digest.clone()), |progress| async move {
            let _turn = importer.turns.take(&owner).await;
            let begin = Instant::now();
            let pulled = pulls.import(importer, wanted, &image, room, &progress).await;
            meters::PULLS.add(&[meters::result(&pulled)], 1);
            if pulled.is_ok() {
                meters::PULL_TIME.took(&[], begin.elapsed());
                meters::PULLED_BYTES.add(&[], image.bytes);
            }
            pulled.map(Arc::new).map_err(Arc::new)
        })
    }

    async fn import(
        &self,
        importer: Importer,
        wanted: Wanted,
        image: &Resolved,
        room: Room,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<Pulled, PullFailure> {
        room.check(image.bytes)?;
        progress.send_modify(|now| now.total_bytes = image.bytes);
        let folder = tempfile::Builder::new().prefix("pull-").tempdir_in(importer.blobs().spool());
        let layers = Layers { folder: Arc::new(folder.map_err(ImportFailure::Temporary)?) };
        let reported = Mutex::new(Instant::now());
        let report = |Progress { received_bytes, total_bytes }: Progress| {
            progress.send_if_modified(|now| {
                let mut reported = ignore_poison(reported.lock());
                let is_due = reported.elapsed() >= REPORT_PAUSE || received_bytes == total_bytes;
                let is_news = is_due && now.received_bytes != received_bytes;
                if is_news {
                    (now.received_bytes, now.total_bytes) = (received_bytes, total_bytes);
                    *reported = Instant::now();
                }
                is_news
            });
        };
        if let Err(error) =
            self.registries.last().download(&wanted, image, layers.folder.path(), &report).await
        {
            layers.remove().await;
            return Err(error.into());
        }
        // Not before the download, because a slow registry would keep the place from others.
        let mut import = importer.begin_upload().await.ok_or(PullFailure::Busy)?;
        import.room = room;
        progress.send_modify(|now| now.importing = true);
        // The thread does not end when this task does, but then it stores nothing.
        let given_up = CancellationToken::new();
        let _end = given_up.clone().drop_guard();
        let (folder, own_bytes) = (Arc::clone(&layers.folder), image.bytes);
        let imported = tokio::task::spawn_blocking(move || {
            let has_other_layers = import.blobs().layers().bytes() > own_bytes.saturating_add(LARGE_BYTES);
            let mut attempt = || import.layout(folder.path(), || !given_up.is_cancelled());
            let image = match attempt() {
                // The first attempt has emptied the cache.
                Err(failure) if failure.is_full_disk() && has_other_layers => attempt()?,
                result => result?,
            };
            Ok::<_, ImportFailure>(Pulled { image, _import: import })
        })
        .await;
        layers.remove().await;
        Ok(imported.map_err(|error| PullFailure::Unexpected(error.to_string()))??)
    }
}

fn digest_of(credentials: &Credentials) -> [u8; 32] {
    Sha256::digest(serde_json::to_vec(credentials).unwrap_or_default()).into()
}

/// The folder with the layers of one pull.
struct Layers {
    folder: Arc<TempDir>,
}

impl Layers {
    async fn remove(self) {
        let (folder, (removed, is_removed)) = (Arc::clone(&self.folder), oneshot::channel());
        tokio::task::spawn_blocking(move || {
            // The kernel is slow to free a large file. If the file is open, that happens after the reply.
            let blobs = std::fs::read_dir(folder.path().join("blobs/sha256")).into_iter().flatten().flatten();
            let large = blobs.filter(|blob| blob.metadata().is_ok_and(|found| found.len() >= LARGE_BYTES));
            let _open: Vec<File> =
                large.take(OPEN_MAX).filter_map(|blob| File::open(blob.path()).ok()).collect();
            std::fs::remove_dir_all(folder.path()).ok();
            removed.send(()).ok();
        });
        is_removed.await.ok();
    }
}

impl Drop for Layers {
    fn drop(&mut self) {
        // The removal of large files would block the runtime.
        if let Ok(runtime) = Handle::try_current() {
            let folder = Arc::clone(&self.folder);
            runtime.spawn_blocking(move || drop(folder));
        }
    }
}
