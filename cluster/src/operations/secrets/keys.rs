//! How the keys of secrets reach all nodes: over the connections between members, never through the log.
//!
//! A new key is on the disks of a majority of the voters before a secret is encrypted with it. So it survives
//! the same failures as the log. Every other node fetches the keys that its state names
//! (`background/secret_keys.rs`).

use std::time::Duration;

use blixard_api::secret::RotatedKey;
use blixard_api::{ProjectStr, endpoint};
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};

use crate::auth::secret_keys::{FOLDER, SecretKey};
use crate::byte_stream::ByteStream;
use crate::errors::chain;
use crate::member_client::Question;
use crate::operations::{Api, Call, Context, Failure, Operation, Replied, Reply, conditions};
use crate::state::secret::{Sealed, SecretChange, SecretCommand, SecretRecord};
use crate::state::{Command, NodeId, Resource};

/// Longest wait until another node has stored a key.
const STORE_TIME_MAX: Duration = Duration::from_secs(10);
/// Nodes that are asked for a key at once.
const NODES_AT_ONCE: usize = 8;
/// Secrets whose new encryption is proposed at once.
const PROPOSALS_AT_ONCE: usize = 32;
/// How often a rotation looks for secrets that were set with an older key meanwhile.
const ROUNDS: usize = 3;
/// How many secrets the error of a rotation names.
const SECRETS_NAMED: usize = 10;

impl Operation for endpoint::RotateSecretKey {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<RotatedKey> {
        cx.api.remembered(cx.key(&[])?, rotate(cx)).await
    }
}

async fn rotate(cx: &Context) -> Replied<RotatedKey> {
    let api = &cx.api;
    let expected = cx.expected()?;
    api.catch_up().await?;
    conditions::check(&api.consensus.replica().state(), expected, &Resource::Cluster)?;
    let mut left = secrets_without(api, None);
    if left.is_empty() {
        return Err(Failure::conflict("there are no secrets").suggest("the next one gets a new key anyway"));
    }
    let key = &api.new_key().await?;
    for _ in 0..ROUNDS {
        let resealed = stream::iter(left).map(|secret: SecretRecord| reseal(api, key, secret));
        resealed.buffer_unordered(PROPOSALS_AT_ONCE).try_collect::<()>().await?;
        api.catch_up().await?;
        left = secrets_without(api, Some(key.name()));
        if left.is_empty() {
            break;
        }
    }
    if !left.is_empty() {
        return Err(not_rotated(key, &left));
    }
    // The old key may be deleted next. The background task reports a failure, and tries again.
    api.protect_stored_values().await.ok();
    let state = api.consensus.replica().state();
    let secrets = state.secrets().map(|secret| u64::from(secret.sealed.key == key.name())).sum();
    Ok(Reply::at(state.revision(), RotatedKey { key: key.name().to_owned(), secrets }))
}

/// The secrets of all projects, except those that are encrypted with this key.
fn secrets_without(api: &Api, key: Option<&str>) -> Vec<SecretRecord> {
    let state = api.consensus.replica().state();
    let others = state.secrets().filter(|secret| Some(secret.sealed.key.as_str()) != key);
    others.map(|secret| secret.as_ref().clone()).collect()
}

/// Encrypts a secret with another key. One that cannot be decrypted stays, so that it blocks no others.
async fn reseal(api: &Api, key: &SecretKey, secret: SecretRecord) -> Result<(), Failure> {
    let Ok(value) = api.open_secret(&secret).await else { return Ok(()) };
    let SecretRecord { project, name, revision, .. } = secret;
    let change = SecretChange::Reseal { revision, sealed: seal(key, &project, &name, &value)? };
    let command = SecretCommand { project, name, if_generation: None, change };
    api.propose(None, Command::Secret(Box::new(command))).await.map(drop)
}

fn not_rotated(key: &SecretKey, left: &[SecretRecord]) -> Failure {
    let names: Vec<String> =
        left.iter().take(SECRETS_NAMED).map(|secret| format!("{}/{}", secret.project, secret.name)).collect();
    let text = format!(
        "the new key {} is in use, but not for {} of the secrets, which cannot be decrypted or were set meanwhile (project/name): {}",
        key.name(),
        left.len(),
        names.join(", ")
    );
    Failure::conflict(text).suggest(
        "keep the old keys and copy the new one; blixard secret ls in these projects shows missing keys",
    )
}

/// Encrypts the value of a secret.
///
/// # Errors
/// 500.
pub fn seal(key: &SecretKey, project: &ProjectStr, name: &str, value: &[u8]) -> Result<Sealed, Failure> {
    key.seal(project, name, value).ok_or_else(|| Failure::internal("cannot encrypt the secret"))
}

/// Decrypts a secret with its key. The error is the reason, for users.
pub(crate) fn decrypt(key: &SecretKey, secret: &SecretRecord) -> Result<Vec<u8>, String> {
    key.open(secret).ok_or_else(|| {
        format!("the secret {:?} in the project {:?} is damaged: set it again", secret.name, secret.project)
    })
}

/// Says that this node cannot decrypt a secret, and what helps.
pub fn missing(api: &Api, secret: &SecretRecord) -> String {
    format!(
        "node {} lacks the key {} of the secret {:?} in the project {:?}: start a node that has it, restore it into the folder {FOLDER}, or set the secret again in that project",
        api.node_name, secret.sealed.key, secret.name, secret.project
    )
}

impl Api {
    /// A key from this node's folder.
    pub(crate) async fn stored_key(&self, name: &str) -> Option<SecretKey> {
        let (folder, name) = (self.folder.clone(), name.to_owned());
        tokio::task::spawn_blocking(move || SecretKey::load(&folder, &name)).await.ok()?
    }

    pub(crate) async fn store_key(&self, key: SecretKey) -> Result<(), Failure> {
        let folder = self.folder.clone();
        let stored =
            tokio::task::spawn_blocking(move || key.store(&folder).map_err(|error| chain(&error))).await;
        let stored = stored.unwrap_or_else(|error| Err(error.to_string()));
        stored.map_err(|reason| Failure::internal(format!("cannot store the key of secrets: {reason}")))
    }

    /// A key from this node's folder, or else from another node. Voters are asked first.
    pub(crate) async fn find_key(&self, name: &str) -> Option<SecretKey> {
        if let Some(key) = self.stored_key(name).await {
            return Some(key);
        }
        let voters = self.consensus.standing().0;
        let mut nodes: Vec<NodeId> = self.consensus.replica().state().nodes().map(|node| node.id).collect();
        nodes.sort_by_key(|node| !voters.contains(node));
        let path = &format!("/v1/secret-keys/{name}");
        let ask = |node| async move { self.ask_others::<String>(Some(node), path).await.0 };
        let mut answers = stream::iter(nodes).map(ask).buffer_unordered(NODES_AT_ONCE);
        while let Some(answer) = answers.next().await {
            if let Some(key) = answer.first().and_then(|text| SecretKey::from_text(name, text)) {
                // The failure is in the log. The key is fetched again when it is needed.
                self.store_key(key.clone()).await.ok();
                return Some(key);
            }
        }
        None
    }

    fn newest_key(&self) -> Option<String> {
        self.consensus.replica().state().secret_keys().last().map(|name| (*name).to_owned())
    }

    /// The key for new values: the newest one in use. A new one replaces a key that is lost, so that secrets
    /// can always be set again.
    pub(in crate::operations) async fn key_for_sealing(&self) -> Result<SecretKey, Failure> {
        if let Some(name) = self.newest_key()
            && let Some(key) = self.find_key(&name).await
        {
            return Ok(key);
        }
        self.new_key().await
    }

    async fn new_key(&self) -> Result<SecretKey, Failure> {
        let key = SecretKey::after(self.newest_key().as_deref());
        let key = key.map_err(|error| Failure::internal(chain(&error)))?;
        self.spread_key(&key).await?;
        tracing::info!(key = key.name(), "secrets have a new key; keep a copy of the folder {FOLDER}");
        Ok(key)
    }

    /// Stores a new key on this node and on a majority of the voters.
    pub(in crate::operations) async fn spread_key(&self, key: &SecretKey) -> Result<(), Failure> {
        self.store_key(key.clone()).await?;
        let voters = self.consensus.standing().0;
        let needed = voters.len() / 2 + 1;
        let mut sent: stream::FuturesUnordered<_> =
            voters.into_iter().map(|node| self.send_key(node, key)).collect();
        let mut copies = 0;
        while copies < needed {
            let Some(is_stored) = sent.next().await else {
                let text = format!("a new key must be on {needed} voters, and {copies} have stored it");
                return Err(Failure::unavailable(text).suggest("try again; blixard node ls shows the nodes"));
            };
            copies += usize::from(is_stored);
        }
        Ok(())
    }

    /// Returns whether the node has stored the key.
    async fn send_key(&self, node: NodeId, key: &SecretKey) -> bool {
        if node == self.consensus.node() {
            return true;
        }
        let question = Question::new(Method::PUT, format!("/v1/secret-keys/{}", key.name()));
        let question = question.body(ByteStream::Whole(key.reveal().into())).within(STORE_TIME_MAX);
        let answer = self.exchange("the key is for", node, question).await;
        answer.is_ok_and(|answer| answer.status() == StatusCode::OK)
    }

    /// The key of a secret. The error is the reason, for users.
    pub(crate) async fn key_of_secret(&self, secret: &SecretRecord) -> Result<SecretKey, String> {
        self.find_key(&secret.sealed.key).await.ok_or_else(|| missing(self, secret))
    }

    /// Decrypts a secret. The error is the reason, for users.
    pub(crate) async fn open_secret(&self, secret: &SecretRecord) -> Result<Vec<u8>, String> {
        decrypt(&self.key_of_secret(secret).await?, secret)
    }
}
