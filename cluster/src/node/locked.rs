//! Fetches a key of this node's files from the other members, before the state can be read.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, stream};
use http::Method;

use crate::auth::secret_keys::SecretKey;
use crate::auth::tls::Tls;
use crate::errors::chain;
use crate::member_client::Question;
use crate::raft::peer::requests_without_state;
use crate::raft::rebuild::MemberAddresses;
use crate::state::NodeId;

/// Longest wait for a member's answer.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// Maximum length of that answer.
const ANSWER_BYTES_MAX: usize = 4096;
/// Questions that are under way at once.
const AT_ONCE: usize = 16;

/// Returns true once one of these keys is in the state folder. An operator may also have put it there.
pub(super) async fn find_key(names: &[String], state: &Path, tls: &Tls, members: &MemberAddresses) -> bool {
    if names.iter().any(|name| SecretKey::load(state, name).is_some()) {
        return true;
    }
    let mut questions = Vec::new();
    for (node, address) in &members.others {
        questions.extend(names.iter().map(|name| ask(tls, *node, *address, name)));
    }
    let mut answers = stream::iter(questions).buffer_unordered(AT_ONCE);
    while let Some(answer) = answers.next().await {
        if let Some(key) = answer {
            let stored = key.store(state);
            return stored
                .inspect_err(|error| tracing::warn!("cannot store a key: {}", chain(error)))
                .is_ok();
        }
    }
    false
}

async fn ask(tls: &Tls, node: NodeId, address: SocketAddr, name: &str) -> Option<SecretKey> {
    let exchange = async {
        let stream = requests_without_state(tls, node, address).await?;
        let answer = Question::new(Method::GET, format!("/v1/secret-keys/{name}")).send(node, stream).await?;
        io::Result::Ok(serde_json::from_slice::<String>(&answer.bytes(ANSWER_BYTES_MAX).await?)?)
    };
    SecretKey::from_text(name, &tokio::time::timeout(ANSWER_MAX, exchange).await.ok()?.ok()?)
}
