//! Limits the connections, so that clients without a token cannot block the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::http::Extensions;
use blixard_util::locks::ignore_poison;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Most connections. Further ones wait.
const CONNECTIONS_MAX: usize = 8192;
/// Most connections that have shown no valid token. The oldest one gives way to a new one.
const ANONYMOUS_MAX: usize = 1024;

type Anonymous = Arc<Mutex<BTreeMap<u64, Arc<Notify>>>>;

pub struct Places {
    free: Arc<Semaphore>,
    anonymous: Anonymous,
    next: u64,
}

/// The place of one connection. Its requests have it in their extensions.
pub struct Place {
    number: u64,
    anonymous: Anonymous,
    displaced: Arc<Notify>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Places {
    pub fn new() -> Self {
        Self { free: Arc::new(Semaphore::new(CONNECTIONS_MAX)), anonymous: Arc::default(), next: 0 }
    }

    /// Waits for a free place.
    pub async fn take(&mut self) -> Arc<Place> {
        let permit = Arc::clone(&self.free).acquire_owned().await.ok();
        let displaced = Arc::new(Notify::new());
        let mut anonymous = ignore_poison(self.anonymous.lock());
        if anonymous.len() >= ANONYMOUS_MAX
            && let Some((_, oldest)) = anonymous.pop_first()
        {
            oldest.notify_one();
        }
        self.next += 1;
        anonymous.insert(self.next, Arc::clone(&displaced));
        Arc::new(Place {
            number: self.next,
            anonymous: Arc::clone(&self.anonymous),
            displaced,
            _permit: permit,
        })
    }
}

impl Place {
    /// Returns when the connection must be closed.
    pub async fn displaced(&self) {
        self.displaced.notified().await;
    }

    fn leave_anonymous(&self) {
        ignore_poison(self.anonymous.lock()).remove(&self.number);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.leave_anonymous();
    }
}

/// Records that the connection of a request has shown a valid token, and returns its place.
pub fn admit(extensions: &Extensions) -> Option<Arc<Place>> {
    extensions.get::<Arc<Place>>().inspect(|place| place.leave_anonymous()).cloned()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_the_oldest_connection_without_a_token_gives_way() {
        let mut places = Places::new();
        let mut all = vec![places.take().await];
        all[0].leave_anonymous();
        for _ in 0..=ANONYMOUS_MAX {
            all.push(places.take().await);
        }
        let displaced = all.iter().filter(|place| place.displaced().now_or_never().is_some());
        assert_eq!(displaced.map(|place| place.number).collect::<Vec<_>>(), [2]);
    }
}
