//! The tokens that the node has accepted, and the share of the gateway that each may use.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use axum::body::Body;
use blixard_api::rights::Rights;
use blixard_api::token::ApiToken;
use blixard_api::{Client, ClientError, endpoint};
use blixard_util::locks::ignore_poison;
use futures::StreamExt;
use ring::digest::{SHA256, digest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Most tokens without a connection that the gateway remembers.
const REMEMBERED_MAX: usize = 1024;
/// After this time the node is asked again, so that a revoked token loses its share.
const TRUSTED: Duration = Duration::from_secs(10);
/// Most connections of one token.
pub const CONNECTIONS_MAX: usize = 4096;
/// A request with more bytes of messages is large.
const SMALL_BYTES_MAX: usize = 128 << 10;
/// Most large requests of one token. Further ones wait.
const LARGE_MAX: usize = 32;

/// By the digest of their tokens.
#[derive(Default)]
pub struct Holders(Mutex<HashMap<Vec<u8>, Checked>>);

/// A holder, and when the node last accepted its token.
type Checked = (Arc<Holder>, Instant);

pub struct Holder {
    /// The rights of a token never change.
    pub rights: Vec<Rights>,
    pub connections: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

/// Counts a request as large for as long as it exists.
pub type Turn = Arc<OnceLock<OwnedSemaphorePermit>>;

impl Holders {
    /// The holder of a token, which `client` has.
    pub async fn of(&self, token: &ApiToken, client: &Client) -> Result<Arc<Holder>, ClientError> {
        let name = digest(&SHA256, token.to_string().as_bytes()).as_ref().to_vec();
        let known = ignore_poison(self.0.lock()).get(&name).cloned();
        if let Some((holder, _)) = known.as_ref().filter(|(_, checked)| checked.elapsed() < TRUSTED) {
            return Ok(Arc::clone(holder));
        }
        let rights = match (client.call(endpoint::GetCaller.at([])).await, known) {
            (Ok(caller), _) => caller.rights,
            // The request itself may wait for a node that restarts.
            (Err(error), Some((holder, _))) if error.status() != Some(401) => return Ok(holder),
            (Err(error), _) => return Err(error),
        };
        let mut all = ignore_poison(self.0.lock());
        if all.len() >= REMEMBERED_MAX {
            all.retain(|_, (holder, _)| Arc::strong_count(holder) > 1);
        }
        let (holder, checked) = all.entry(name).or_insert_with(|| (Holder::new(rights), Instant::now()));
        *checked = Instant::now();
        Ok(Arc::clone(holder))
    }
}

impl Holder {
    pub fn new(rights: Vec<Rights>) -> Arc<Self> {
        let [connections, large] = [CONNECTIONS_MAX, LARGE_MAX].map(|most| Arc::new(Semaphore::new(most)));
        Arc::new(Self { rights, connections, large })
    }

    /// Makes a body of messages wait for its turn when it gets large, because messages are kept in memory.
    pub fn limited(&self, body: Body, turn: &Turn) -> Body {
        let (large, turn, mut bytes) = (Arc::clone(&self.large), Arc::clone(turn), 0_usize);
        Body::from_stream(body.into_data_stream().then(move |part| {
            bytes = bytes.saturating_add(part.as_ref().map_or(0, |part| part.len()));
            let (large, turn, is_large) = (Arc::clone(&large), Arc::clone(&turn), bytes > SMALL_BYTES_MAX);
            async move {
                if is_large
                    && turn.get().is_none()
                    && let Ok(permit) = large.acquire_owned().await
                {
                    turn.get_or_init(|| permit);
                }
                part
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_a_few_large_requests_of_a_token_are_read_at_once() {
        let (holder, other) = (Holder::new(vec![]), Holder::new(vec![]));
        let read = |holder: &Holder, bytes| {
            let turn = Turn::default();
            let body = holder.limited(Body::from(vec![0_u8; bytes]), &turn);
            axum::body::to_bytes(body, usize::MAX).now_or_never().map(|_| turn)
        };
        let mut turns: Vec<Turn> = (0..LARGE_MAX).map(|_| read(&holder, 1 << 20).unwrap()).collect();
        assert!(read(&holder, 1 << 20).is_none());
        assert!(read(&holder, 1000).is_some() && read(&other, 1 << 20).is_some());
        turns.pop();
        assert!(read(&holder, 1 << 20).is_some());
    }
}
