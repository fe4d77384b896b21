//! How a cluster becomes one that other nodes can join, and how a node joins it. The API does both on
//! request, and a node does both at its start if its settings say so.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use blixard_api::client::{Client, ClientError, Host};
use blixard_api::cluster::{Admission, Applicant};
use blixard_api::endpoint;
use blixard_api::token::JoinToken;

use crate::auth::authority::{self, NODE_VALID};
use crate::auth::identity::{Identity, Keys, new_key};
use crate::auth::{AuthError, random_hex, sealing, vouch};
use crate::clock;
use crate::raft::{Consensus, ProposeError};
use crate::state::{Command, MemberCommand, NodeId, Proposal, Refusal, TrustRecord};

/// Why other nodes cannot join the cluster of this node.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The authority cannot be stored in the replicated state.
    #[error("cannot store the cluster's authority")]
    Propose(#[from] ProposeError),
    /// The replicated state refuses the authority.
    #[error("cannot store the cluster's authority")]
    Refused(#[from] Refusal),
    /// A key or certificate cannot be created.
    #[error("cannot create the authority or this node's keys")]
    Keys(#[from] AuthError),
}

/// Creates the cluster's certificate authority if there is none, and keys for this node, which has no
/// identity that it can use. `folder` is the state folder. The node's `previous` keys vouch for the new ones,
/// because a node that joins may first get a state from before their announcement.
///
/// # Errors
/// See [`AuthorityError`].
pub async fn create_authority(
    consensus: &Consensus,
    folder: &Path,
    address: SocketAddr,
    bind: SocketAddr,
    previous: Option<&Keys>,
) -> Result<Keys, AuthorityError> {
    let node = consensus.node();
    let known = consensus.replica().state().trust().map(|trust| sealing::opened(trust, folder));
    let trust = match known {
        Some(trust) if trust.signer().is_some_and(|signer| signer.sealed.is_none()) => trust,
        // Without an identity this node can neither fetch the sealing key nor take part in a gradual change.
        Some(lost) => {
            tracing::warn!(
                "this node has lost its identity and the sealing key of the cluster's authority, so it \
                 creates a new authority: create the API tokens again, and let other nodes join again"
            );
            set_authority(consensus, folder, &lost.cluster, lost.version.saturating_add(1)).await?
        }
        None => {
            let cluster = authority::cluster_id(clock::now_ms(), &random_hex()?);
            set_authority(consensus, folder, &cluster, 1).await?
        }
    };
    let (key_pem, public) = new_key()?;
    let vouched = previous.map(|keys| vouch::endorse(keys, node, &public)).transpose()?.unwrap_or_default();
    let certificate =
        authority::certify_vouched(&trust, node, &public, clock::now_ms(), NODE_VALID, &vouched)?;
    Ok(Keys {
        identity: Identity {
            cluster: trust.cluster.clone(),
            node,
            address,
            bind,
            trust_version: trust.version,
            others: Some(BTreeMap::new()),
            contacts: BTreeMap::new(),
        },
        key_pem,
        certificate_pem: certificate,
        authorities_pem: trust.authorities_pem(),
    })
}

/// Makes a new authority the only one of the cluster. Returns the trust for signing.
async fn set_authority(
    consensus: &Consensus,
    folder: &Path,
    cluster: &str,
    version: u64,
) -> Result<TrustRecord, AuthorityError> {
    let opened = TrustRecord { version, ..authority::begin(cluster, clock::now_ms())? };
    let mut trust = opened.clone();
    for authority in &mut trust.authorities {
        sealing::seal(authority)?.store(folder)?;
    }
    let command = Command::Member(Box::new(MemberCommand::SetTrust(Box::new(trust))));
    let proposal = Proposal { now_ms: clock::now_ms(), key: None, by: None, command };
    consensus.propose(proposal).await?.1?;
    Ok(opened)
}

/// Asks a cluster to let this node join, at each of the token's addresses until a node responds.
///
/// # Errors
/// The refusal, or the error of the last address.
pub async fn join(token: &JoinToken, applicant: &Applicant) -> Result<Admission, ClientError> {
    let mut last = ClientError::BadRequest("the token has no address".into());
    for address in &token.addresses {
        let host = Host::Https(address.to_string(), Some(Box::new(token.access.clone())));
        match Client::new(host).call(endpoint::AdmitNode.at([]).json(applicant)).await {
            Err(error) if error.refusal().is_none_or(|refusal| refusal.error.retryable) => last = error,
            other => return other,
        }
    }
    Err(last)
}

/// Returns the keys of a node that a cluster has admitted.
pub fn admitted(admission: &Admission, key_pem: String, address: SocketAddr, bind: SocketAddr) -> Keys {
    Keys {
        identity: Identity {
            cluster: admission.cluster.clone(),
            node: NodeId(admission.node),
            address,
            bind,
            trust_version: admission.trust_version,
            others: None,
            contacts: admission.contacts.iter().map(|(node, address)| (NodeId(*node), *address)).collect(),
        },
        key_pem,
        certificate_pem: admission.certificate_pem.clone(),
        authorities_pem: admission.authorities_pem.clone(),
    }
}
