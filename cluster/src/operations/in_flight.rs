//! Keeps a change of several steps from running twice at the same time with one idempotency key.
//!
//! The replicated state has the key of such a change only after its last step. Until then the node that
//! serves the request holds the key in memory, and other nodes ask it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use blixard_agent_api::Digest;
use blixard_util::locks::ignore_poison;
use futures::future::BoxFuture;
use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;

use super::{Api, Failure};

tokio::task_local! {
    /// Whether the request of the present task must run to its end without its client.
    static MUST_END: Arc<AtomicBool>;
}

/// The digests of the keys whose changes are under way at this node.
#[derive(Debug, Default)]
pub struct HeldKeys(Mutex<BTreeSet<String>>);

/// Holds a key until it is dropped.
pub(super) struct HeldKey<'a> {
    all: &'a HeldKeys,
    digest: String,
}

impl Drop for HeldKey<'_> {
    fn drop(&mut self) {
        ignore_poison(self.all.0.lock()).remove(&self.digest);
    }
}

impl Api {
    /// Holds an idempotency key. From then on the request continues if its client leaves.
    ///
    /// Each node holds the key before it asks the others, so at most one of two attempts gets it. A node that
    /// does not answer is ignored, because operators need these changes while nodes are away.
    ///
    /// # Errors
    /// 503 if another request holds the key.
    pub(super) async fn hold_key(&self, key: &str) -> Result<HeldKey<'_>, Failure> {
        let under_way = || {
            Failure::unknown("another request with this idempotency key is still under way")
                .suggest("repeat the request with the same key to get its result")
                .retry_after(1)
        };
        let all = &self.controls.held_keys;
        let digest = Digest::from_bytes(Sha256::digest(key.as_bytes()).into()).to_string();
        let path = format!("/v1/held-keys/{digest}");
        let is_new = ignore_poison(all.0.lock()).insert(digest.clone());
        if !is_new {
            return Err(under_way());
        }
        let held = HeldKey { all, digest };
        let (elsewhere, _) = self.ask_others::<bool>(None, &path).await;
        if elsewhere.contains(&true) {
            return Err(under_way());
        }
        MUST_END.try_with(|must_end| must_end.store(true, Ordering::Relaxed)).ok();
        Ok(held)
    }
}

impl HeldKeys {
    /// Whether this node holds the key with this digest.
    pub(crate) fn has(&self, digest: &str) -> bool {
        ignore_poison(self.0.lock()).contains(digest)
    }
}

/// A request that moves to a task of its own if it is dropped while it must run to its end.
struct Unfinished<R: Send + 'static> {
    work: BoxFuture<'static, R>,
    must_end: Arc<AtomicBool>,
    stop: CancellationToken,
}

impl<R: Send + 'static> Drop for Unfinished<R> {
    fn drop(&mut self) {
        if self.must_end.load(Ordering::Relaxed)
            && !std::thread::panicking()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let work = std::mem::replace(&mut self.work, Box::pin(std::future::pending::<R>()));
            let stop = self.stop.clone();
            runtime.spawn(async move {
                stop.run_until_cancelled(work).await;
            });
        }
    }
}

/// Serves a request with a key. Once it holds the key, it continues after its client has left or its time is
/// over, until `stop`. The agent completes its step in any case. Without this the response would not be kept,
/// and a repetition would make the change again.
pub(super) async fn complete<R: Send + 'static>(work: BoxFuture<'static, R>, stop: CancellationToken) -> R {
    let must_end = Arc::new(AtomicBool::new(false));
    let work = Box::pin(MUST_END.scope(Arc::clone(&must_end), work));
    let mut unfinished = Unfinished { work, must_end, stop };
    let response = unfinished.work.as_mut().await;
    unfinished.must_end.store(false, Ordering::Relaxed);
    response
}
