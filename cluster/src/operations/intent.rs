//! What a change of several steps has decided before its first step.
//!
//! If its node fails in the middle, the cluster has no response for the idempotency key. The repetition then
//! follows the first decision, so that it does not affect what users have done since. The decision is stored
//! like a response, under a key that is derived from the client's.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Api, Failure, mutate};
use crate::state::{Answer, Key};

fn derived(key: &Key) -> Key {
    mutate::derived("intent", key)
}

impl Api {
    /// The decision of an earlier attempt. The caller must be within [`Self::remembered`].
    pub(super) fn earlier_intent<T: DeserializeOwned>(&self, key: Option<&Key>) -> Option<T> {
        match self.recall(key.map(derived).as_ref()) {
            Ok(Some((_, Answer::Response(kept)))) => serde_json::from_str(&kept.body).ok(),
            _ => None,
        }
    }

    /// Stores a decision, unless an earlier attempt has stored one. The change must not begin if this fails.
    pub(super) async fn keep_intent(
        &self,
        key: Option<&Key>,
        intent: &impl Serialize,
    ) -> Result<(), Failure> {
        self.keep_value(key.map(derived), intent).await
    }
}
