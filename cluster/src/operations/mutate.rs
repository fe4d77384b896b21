//! What mutations share: idempotency keys, and proposing commands.

use std::sync::Arc;

use blixard_agent_api::Digest;
use blixard_api::{BODY_BYTES_MAX, IDEMPOTENCY_HEADER};
use blixard_netd_api::spec::SUBNETS_V4_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use super::audit::witness;
use super::authz::delegation;
use super::vm_admission::Admitted;
use super::{Api, Conditions, Context, Failure, Replied, Reply, conditions, fence};
use crate::auth::sha256_hex;
use crate::state::{Answer, Command, KeptResponse, Key, Outcome, Proposal, Refusal};
use crate::telemetry::meters::COMMANDS;

/// Longest idempotency key in characters.
const KEY_MAX: usize = 128;

/// An idempotency key as a client has sent it.
pub struct ClientKey {
    text: String,
    request: Sha256,
}

impl ClientKey {
    /// A key of 1 to 128 printable ASCII characters. Operations refuse any other.
    pub fn new(text: &str) -> Self {
        Self { text: text.to_owned(), request: Sha256::new() }
    }

    /// Adds method, path and query to the fingerprint. The state stores fingerprints, so their form is fixed.
    pub(crate) fn apply_to(&mut self, request: [&str; 3]) {
        for part in request {
            self.request.update(part.as_bytes());
            self.request.update([0]);
        }
    }
}

impl Conditions {
    /// See [`Context::key`].
    pub(super) fn key_for(&self, body: &[u8]) -> Result<Option<Key>, Failure> {
        let Some(ClientKey { text, request }) = &self.key else { return Ok(None) };
        if !(1..=KEY_MAX).contains(&text.len())
            || !text.bytes().all(|byte| matches!(byte, b'\t' | b' '..=b'~'))
        {
            let form = format!("1 to {KEY_MAX} printable ASCII characters are allowed");
            return Err(Failure::field(IDEMPOTENCY_HEADER, "bad_format", form));
        }
        let fingerprint = Digest::from_bytes(request.clone().chain_update(body).finalize().into());
        Ok(Some(Key { text: text.clone(), fingerprint }))
    }
}

/// A separate key for one purpose of a request. Its text is longer than a client's key may be, so the two
/// cannot collide.
pub(super) fn derived(purpose: &str, key: &Key) -> Key {
    let text = format!("{purpose}/{}/{}", sha256_hex(key.text.as_bytes()), key.fingerprint);
    Key { text, fingerprint: key.fingerprint }
}

/// The revision of a change, and the answer from applying it.
type Applied = (u64, Answer);

impl Context {
    /// The idempotency key of the call, if it has one. Its fingerprint also covers `body`. The error is 422.
    pub(super) fn key(&self, body: &[u8]) -> Result<Option<Key>, Failure> {
        self.conditions.key_for(body)
    }

    /// The key, and the kept answer if the call is a repetition. See [`Api::recall`].
    pub(super) fn recall(&self, body: &[u8]) -> Result<(Option<Key>, Option<Applied>), Failure> {
        let key = self.key(body)?;
        let kept = self.api.recall(key.as_ref())?;
        Ok((key, kept))
    }

    /// Carries out a mutation without a body, or returns the kept answer if it is a repetition. `change` gets
    /// the idempotency key and the generation that the client expects.
    pub(super) async fn once(
        &self,
        change: impl AsyncFnOnce(Option<Key>, Option<u64>) -> Result<Applied, Failure>,
    ) -> Result<Applied, Failure> {
        let (key, kept) = self.recall(&[])?;
        if let Some(kept) = kept {
            return Ok(kept);
        }
        match change(key.clone(), self.if_generation()?).await {
            // An earlier attempt may have removed the object, and this node knows that by now.
            Err(failure) => self.api.recall(key.as_ref())?.ok_or(failure),
            done => done,
        }
    }
}

impl Api {
    /// The kept answer for this key, with its revision. Handlers look for it before they check anything that
    /// may have changed since the first request.
    ///
    /// # Errors
    /// 409 if the key was used for another request.
    pub fn recall(&self, key: Option<&Key>) -> Result<Option<(u64, Answer)>, Failure> {
        let Some(key) = key else { return Ok(None) };
        let state = self.consensus.replica().state();
        let Some(kept) = state.kept_answer(&key.text) else { return Ok(None) };
        if kept.fingerprint != key.fingerprint {
            return Err(crate::state::Refusal::KeyReused.into());
        }
        Ok(Some((kept.revision, kept.answer.clone())))
    }

    /// Carries out a change that is not one command, such as the work of an agent, and keeps its response
    /// afterwards. Returns the kept response instead if the request is a repetition.
    ///
    /// # Errors
    /// 409 if the key was used for another request, 503 while an earlier attempt is under way, and those of
    /// `work`.
    pub(super) async fn remembered<T: Serialize + DeserializeOwned>(
        &self,
        key: Option<Key>,
        work: impl Future<Output = Replied<T>>,
    ) -> Replied<T> {
        let is_new = self.recall(key.as_ref())?.is_none();
        // An earlier attempt stores its response before it releases the key, so the lookup below finds it.
        let _held = match &key {
            Some(key) if is_new => Some(self.hold_key(&key.text).await?),
            _ => None,
        };
        if key.is_some() {
            // Operators need some of these changes when there is no majority, for example to free a disk.
            self.catch_up().await.ok();
        }
        if let Some((revision, Answer::Response(kept))) = self.recall(key.as_ref())? {
            let version = kept.etag.as_deref().and_then(conditions::version);
            return Reply::at(revision, kept.body.clone()).tagged(version).decoded();
        }
        let mut reply = work.await?;
        let body = key
            .as_ref()
            .and_then(|_| reply.json.clone().or_else(|| serde_json::to_string(&reply.value).ok()));
        let Some(body) = body.filter(|body| body.len() <= BODY_BYTES_MAX) else { return Ok(reply) };
        let kept = KeptResponse { body, etag: reply.version.map(conditions::etag) };
        // The change has been made, so a failure here does not fail the request.
        if let Ok(Some(revision)) = self.keep_response(key, kept).await {
            reply.revision = Some(revision);
        }
        Ok(reply)
    }

    /// Keeps a response for a key, and returns its revision. Logs a failure.
    async fn keep_response(&self, key: Option<Key>, kept: KeptResponse) -> Result<Option<u64>, Failure> {
        let Some(key) = key else { return Ok(None) };
        let result = self.propose(Some(key), Command::KeepResponse(Arc::new(kept))).await;
        result.map(|(revision, _)| Some(revision)).inspect_err(|failure| {
            tracing::warn!("cannot keep a response for its idempotency key: {}", failure.body.message);
        })
    }

    /// Like [`Self::keep_response`], for a value. One that is longer than a request may be is not kept.
    pub(super) async fn keep_value(&self, key: Option<Key>, value: &impl Serialize) -> Result<(), Failure> {
        let body = key.as_ref().and_then(|_| serde_json::to_string(value).ok());
        if let Some(body) = body.filter(|body| body.len() <= BODY_BYTES_MAX) {
            self.keep_response(key, KeptResponse { body, etag: None }).await?;
        }
        Ok(())
    }

    /// Proposes a command. Returns the revision, and the answer from applying it.
    ///
    /// # Errors
    /// What the state refused, or 503.
    pub(crate) async fn propose(&self, key: Option<Key>, command: Command) -> Result<(u64, Answer), Failure> {
        let (revision, outcome) = self.propose_raw(key, command).await?;
        Ok((revision, outcome?))
    }

    /// Like [`Self::propose`], for callers that handle refusals themselves. If the command finds a network
    /// full, that gets a further subnet if it may, and the command is proposed again.
    ///
    /// # Errors
    /// 401 or 403 if the caller has lost the right, or 503.
    pub(crate) async fn propose_raw(
        &self,
        key: Option<Key>,
        command: Command,
    ) -> Result<(u64, Outcome), Failure> {
        self.propose_admitted(key, Admitted::plain(command)?).await
    }

    /// Like [`Self::propose_raw`], which refuses commands with settings of a VM or job.
    pub(super) async fn propose_admitted(
        &self,
        key: Option<Key>,
        command: Admitted<Command>,
    ) -> Result<(u64, Outcome), Failure> {
        self.consensus.replica().state().check_held_volumes(&command)?;
        for _ in 0..SUBNETS_V4_MAX {
            let result = self.propose_once(key.clone(), Command::clone(&command)).await?;
            let (_, Err(Refusal::NetworkFull(name))) = &result else { return Ok(result) };
            let grows = self.consensus.replica().state().network(name).is_some_and(|network| network.grows);
            if !grows || Box::pin(self.grow_network(name)).await.is_err() {
                return Ok(result);
            }
        }
        self.propose_once(key, command.into_inner()).await
    }

    async fn propose_once(&self, key: Option<Key>, command: Command) -> Result<(u64, Outcome), Failure> {
        let kind = command.kind();
        let by = witness::describe(self, &command);
        let command = fence::fenced(command);
        let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key: key.clone(), by, command };
        let (mut revision, outcome) = delegation::propose(self, proposal).await?;
        // If the state has recognised a repetition, the change has the revision of the first attempt.
        if let (Ok(_), Ok(Some((first, _)))) = (&outcome, self.recall(key.as_ref())) {
            revision = revision.min(first);
        }
        COMMANDS.add(&[kind, if outcome.is_ok() { "true" } else { "false" }], 1);
        if let Ok(Answer::Vm { vm, .. }) = &outcome {
            self.metrics.starts.after(kind, vm);
        }
        Ok((revision, outcome))
    }
}
