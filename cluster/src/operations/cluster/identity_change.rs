//! Idempotency keys of `cluster:init` and `node:join`, which give this node a new identity.
//!
//! The response is kept in a file, because a node that joins discards its replicated state.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::auth::identity::{read, replace};
use crate::errors::chain;
use crate::operations::{Api, Failure, Replied, Reply};
use crate::state::{Key, Refusal};

/// The file in the state folder. It has the newest change that had a key.
const FILE: &str = "identity-change.json";

#[derive(Serialize, Deserialize)]
struct Kept {
    key: Key,
    revision: u64,
    body: Value,
}

impl Api {
    /// Carries out `work`, which stores a new identity and returns the revision and the body of the response.
    /// Then the node restarts its parts. A repetition only gets the kept response.
    ///
    /// # Errors
    /// 409 if the key was used for another request, 503 while an earlier attempt is under way, and those of
    /// `work`.
    pub(in crate::operations) async fn change_identity<T: Serialize + DeserializeOwned>(
        &self,
        key: Option<Key>,
        work: impl Future<Output = Result<(u64, T), Failure>>,
    ) -> Replied<T> {
        let is_new = self.recall_identity_change(key.as_ref())?.is_none();
        // An earlier attempt stores its response before it releases the key, so the lookup below finds it.
        let _held = match &key {
            Some(key) if is_new => Some(self.hold_key(&key.text).await?),
            _ => None,
        };
        if let Some(kept) = self.recall_identity_change(key.as_ref())? {
            return Reply::at(kept.revision, kept.body.to_string()).decoded();
        }
        let (revision, body) = work.await?;
        if let Some(key) = key
            && let Ok(body) = serde_json::to_value(&body)
            && let Ok(text) = serde_json::to_string(&Kept { key, revision, body })
            && let Err(error) = replace(&self.folder.join(FILE), &text)
        {
            tracing::warn!("cannot keep a response for its idempotency key: {}", chain(&error));
        }
        self.restart.notify_one();
        Ok(Reply::at(revision, body))
    }

    fn recall_identity_change(&self, key: Option<&Key>) -> Result<Option<Kept>, Failure> {
        let Some(key) = key else { return Ok(None) };
        // This refuses a key that the cluster knows from another request.
        self.recall(Some(key))?;
        let text = read(&self.folder.join(FILE)).unwrap_or_default();
        match serde_json::from_str::<Kept>(&text) {
            Ok(kept) if kept.key == *key => Ok(Some(kept)),
            Ok(kept) if kept.key.text == key.text => Err(Refusal::KeyReused.into()),
            _ => Ok(None),
        }
    }
}
