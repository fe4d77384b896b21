//! The slow steps of requests. Clients ask for them to distinguish a busy node from one that hangs.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::server::RequestProgress;
use blixard_util::locks::ignore_poison;
use nix::time::ClockId;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;

use super::{Call, Operation, Replied, Reply};

/// Longest id in bytes. A longer one is ignored.
pub(super) const ID_BYTES_MAX: usize = 128;
/// Time between two checks of whether a thread has run.
const CHECK_PAUSE: Duration = Duration::from_millis(500);

tokio::task_local! {
    /// The id that the client has given to the request of the present task.
    pub(super) static ID: Option<String>;
}

/// Work whose duration grows with the size of an image, kernel or disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    ImportKernel,
    ConvertImage,
    FetchImage,
    CopyDisk,
    UseTarget,
}

impl Step {
    fn text(self) -> &'static str {
        match self {
            Self::ImportKernel => "importing the kernel for guests",
            Self::ConvertImage => "converting the image to ext4",
            Self::FetchImage => "fetching the image from another node",
            Self::CopyDisk => "copying the disk",
            Self::UseTarget => "reading the backup target",
        }
    }
}

/// The requests that are in a slow step.
#[derive(Debug, Default)]
pub struct Progress {
    /// The step of each request, and when it began.
    steps: Mutex<BTreeMap<String, (Step, Instant)>>,
    /// When any step last advanced. All requests share this, because they queue behind each other's steps.
    advanced_at: Mutex<Option<Instant>>,
}

/// Keeps a request in a step until it is dropped.
pub(super) struct InStep<'a> {
    progress: &'a Progress,
    id: String,
    outer: Option<(Step, Instant)>,
}

impl Drop for InStep<'_> {
    fn drop(&mut self) {
        let mut steps = ignore_poison(self.progress.steps.lock());
        // Two requests with one id may end in any order, and must not leave an entry behind.
        if let (Some(_), Some(outer)) = (steps.remove(&self.id), self.outer) {
            steps.insert(std::mem::take(&mut self.id), outer);
        }
    }
}

/// Work on a blocking thread. It advances as long as the thread uses processor time.
#[derive(Debug)]
pub struct Work<T> {
    task: JoinHandle<T>,
    clock: Arc<OnceLock<ClockId>>,
}

impl<T: Send + 'static> Work<T> {
    pub(super) fn spawn(work: impl FnOnce() -> T + Send + 'static) -> Self {
        let clock = Arc::new(OnceLock::new());
        let shared = Arc::clone(&clock);
        let task = tokio::task::spawn_blocking(move || {
            // Linux derives the id of a thread's CPU clock like this; see pthread_getcpuclockid(3).
            shared.get_or_init(|| ClockId::from_raw((!nix::unistd::gettid().as_raw() << 3) | 6));
            work()
        });
        Self { task, clock }
    }
}

impl Progress {
    /// Notes the step of the present request, if it has an id.
    pub(super) fn enter(&self, step: Step) -> Option<InStep<'_>> {
        let id = ID.try_with(Clone::clone).ok()??;
        let outer = ignore_poison(self.steps.lock()).insert(id.clone(), (step, Instant::now()));
        Some(InStep { progress: self, id, outer })
    }

    /// Waits for the result of work. If this is cancelled, another request can wait for the same work.
    pub(super) async fn finish<T>(&self, work: &mut Work<T>) -> Result<T, JoinError> {
        let mut used = None;
        loop {
            if let Ok(result) = tokio::time::timeout(CHECK_PAUSE, &mut work.task).await {
                return result;
            }
            let now = work.clock.get().and_then(|clock| clock.now().ok());
            if std::mem::replace(&mut used, now) != now {
                self.advance();
            }
        }
    }

    /// Runs a transfer. Each part that arrives wakes it, which counts as progress.
    pub(super) async fn transfer<T>(&self, transfer: impl Future<Output = T>) -> T {
        let mut transfer = pin!(transfer);
        std::future::poll_fn(|context| {
            self.advance();
            transfer.as_mut().poll(context)
        })
        .await
    }

    fn advance(&self) {
        *ignore_poison(self.advanced_at.lock()) = Some(Instant::now());
    }

    fn of(&self, id: &str) -> RequestProgress {
        let found = ignore_poison(self.steps.lock()).get(id).copied();
        let Some((step, begun)) = found else { return RequestProgress::default() };
        let idle = match step {
            // The agent does not report how far a copy is. The node's call to it has a time limit.
            Step::CopyDisk => Duration::ZERO,
            // Each request to a target has a time limit.
            Step::UseTarget => Duration::ZERO,
            _ => ignore_poison(self.advanced_at.lock()).map_or(begun, |at| at.max(begun)).elapsed(),
        };
        let idle_ms = u64::try_from(idle.as_millis()).unwrap_or(u64::MAX);
        RequestProgress { step: Some(step.text().into()), idle_ms }
    }
}

impl Operation for endpoint::GetProgress {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<RequestProgress> {
        Ok(Reply::new(cx.api.controls.progress.of(&cx.name)))
    }
}
