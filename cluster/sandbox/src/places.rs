//! Limits the connections, so that no client can block the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::http::{Extensions, StatusCode};
use blixard_util::locks::ignore_poison;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::error::Error;
use crate::holders::{self, Holder};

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
    /// The token of its last request. A proxy may send the requests of several tokens over one connection.
    counted_for: Mutex<Option<(Arc<Holder>, OwnedSemaphorePermit)>>,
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
            counted_for: Mutex::default(),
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
pub fn admit(extensions: &Extensions, holder: &Arc<Holder>) -> Result<Option<Arc<Place>>, Error> {
    let Some(place) = extensions.get::<Arc<Place>>() else { return Ok(None) };
    let mut counted_for = ignore_poison(place.counted_for.lock());
    if !counted_for.as_ref().is_some_and(|(known, _)| Arc::ptr_eq(known, holder)) {
        let permit = Arc::clone(&holder.connections).try_acquire_owned().map_err(|_| {
            let most = holders::CONNECTIONS_MAX;
            let message = format!("this token has {most} connections; close some, or use another token");
            Error::new(StatusCode::TOO_MANY_REQUESTS, message)
        })?;
        *counted_for = Some((Arc::clone(holder), permit));
    }
    place.leave_anonymous();
    Ok(Some(Arc::clone(place)))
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

    #[tokio::test]
    async fn one_token_cannot_take_all_places() {
        let (mut places, holder, mut all) = (Places::new(), Holder::new(vec![]), Vec::new());
        let mut admitted = async |holder: &Arc<Holder>| {
            let mut extensions = Extensions::new();
            extensions.insert(places.take().await);
            admit(&extensions, holder).and_then(|_| admit(&extensions, holder))
        };
        while let Ok(place) = admitted(&holder).await {
            all.push(place);
        }
        assert_eq!(all.len(), holders::CONNECTIONS_MAX);
        assert!(admitted(&Holder::new(vec![])).await.is_ok());
        all.pop();
        assert!(admitted(&holder).await.is_ok());
    }
}
