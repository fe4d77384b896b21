//! Commands and records about the cluster itself: nodes, trusted authorities, tokens, feature level.

mod apply;
pub(crate) mod cluster;
#[cfg(test)]
mod join_model_test;
mod revocations;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use blixard_api::cluster::DownLimit;
use blixard_api::rights::Rights;
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::secret::Sealed;
use crate::table::{Record, owns};
use crate::{NodeId, Resource, State, list_version};

owns!(crate::ClusterRecord, TrustRecord, JoinTokenRecord, ApiTokenRecord);

/// Maximum number of join tokens, and of API tokens.
pub const TOKENS_MAX: usize = 1000;
/// Maximum number of nodes.
pub const NODES_MAX: usize = 5000;

/// A secret text: it is stored and sent, but never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// The text.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// A certificate authority of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// Its certificate, PEM.
    pub certificate_pem: String,
    /// SHA-256 of the certificate (DER), hexadecimal: what tokens carry.
    pub sha256: String,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// Its key, PKCS#8 PEM. Empty if the key is encrypted.
    pub key_pem: Secret,
    /// Its encrypted key (`cluster/auth/src/sealing.rs`). Absent if the key is stored as plain text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
}

impl Authority {
    /// Name of the key with which its own key is encrypted.
    pub fn sealing_key(&self) -> Option<&str> {
        self.sealed.as_ref().map(|sealed| sealed.key.as_str())
    }
}

/// The authorities that the cluster's nodes trust. There are two while the authority is being replaced, and
/// more if the key of the new one was lost meanwhile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustRecord {
    /// Identity of the cluster.
    pub cluster: String,
    /// Grows with each change.
    pub version: u64,
    /// Trusted authorities.
    pub authorities: Vec<Authority>,
    /// Index of the one that signs.
    pub signer: usize,
}

impl Record for TrustRecord {
    type Key = ();

    fn key(&self) {}

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        // Its version is a part of the item of the cluster.
        Vec::new()
    }
}

impl TrustRecord {
    /// The authority that signs.
    pub fn signer(&self) -> Option<&Authority> {
        self.authorities.get(self.signer)
    }

    /// Returns true while nodes learn to trust a new authority, which does not sign yet.
    pub fn is_introducing(&self) -> bool {
        self.signer.saturating_add(1) < self.authorities.len()
    }

    /// Names of the keys with which the keys of the authorities are encrypted.
    pub fn sealing_keys(&self) -> impl Iterator<Item = &str> {
        self.authorities.iter().filter_map(Authority::sealing_key)
    }

    /// The certificates of all authorities, PEM, the one that signs first.
    pub fn authorities_pem(&self) -> String {
        let others = self.authorities.iter().enumerate().filter(|(n, _)| *n != self.signer).map(|(_, a)| a);
        self.signer().into_iter().chain(others).map(|a| a.certificate_pem.as_str()).collect()
    }

    /// The next step in replacing the authority, if a replacement is under way: all nodes trust the new one →
    /// the new one signs → the old one is removed.
    #[must_use]
    pub fn next_step(&self) -> Option<Self> {
        let last = self.authorities.len().checked_sub(1).filter(|last| *last > 0)?;
        let mut next = self.clone();
        next.version = self.version.saturating_add(1);
        if self.signer == last {
            next.authorities.drain(..last);
            next.signer = 0;
        } else {
            next.signer = last;
        }
        Some(next)
    }
}

/// A join token that may be used once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    /// SHA-256 of the secret, hexadecimal.
    pub sha256: String,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it expires, in milliseconds of Unix time.
    pub expires_at_ms: u64,
}

impl Record for JoinTokenRecord {
    type Key = String;

    fn key(&self) -> String {
        self.sha256.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::JoinToken(Arc::clone(self))]
    }
}

/// An API token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiTokenRecord {
    /// Human-readable name.
    pub name: String,
    /// SHA-256 of the secret, hexadecimal. It has a prefix while the token is suspended.
    pub sha256: String,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it expires, in milliseconds of Unix time; absent: never.
    #[serde(default)]
    pub expires_at_ms: Option<u64>,
    /// What its holder may do.
    #[serde(default, skip_serializing_if = "Rights::is_all")]
    pub rights: Rights,
    /// When it was last used, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_ms: Option<u64>,
}

impl Record for ApiTokenRecord {
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::Token(Arc::clone(self))]
    }
}

/// What a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// Human-readable name.
    pub name: String,
    /// Address at which other nodes and users reach it; absent on a node that no other one can join.
    #[serde(default)]
    pub address: Option<SocketAddr>,
    /// Its public key (Ed25519), hexadecimal.
    #[serde(default)]
    pub public_key: Option<String>,
    /// The public key of its `blixard-link` (Ed25519), hexadecimal. A node with this key and without an
    /// address is behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_key: Option<String>,
    /// Labels that describe its location and kind, such as `zone` and `rack`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Version of its program.
    pub version: String,
    /// Highest feature level that its program supports.
    pub feature_level: u32,
    /// Version of the [`TrustRecord`] that its certificate is based on.
    #[serde(default)]
    pub trust_version: u64,
}

/// A change of the cluster itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberCommand {
    /// Changes which authorities nodes trust. Legal if its version follows the current one.
    SetTrust(Box<TrustRecord>),
    /// Adds a join token.
    PutJoinToken(JoinTokenRecord),
    /// Revokes a join token by its digest, or by an unambiguous prefix of the digest.
    DeleteJoinToken {
        /// SHA-256 of the secret.
        sha256: String,
    },
    /// Adds a node, which uses up its join token. Repeating it with the same token and key returns the
    /// existing node.
    Join {
        /// SHA-256 of the token's secret.
        token: String,
        /// The node.
        facts: Box<NodeFacts>,
    },
    /// Records what a node reports about itself. Legal for a known node whose name no other node has.
    Announce {
        /// The node.
        node: NodeId,
        /// Its report.
        facts: Box<NodeFacts>,
    },
    /// Cordons a node, so that it gets no new VMs, or uncordons it.
    Cordon {
        /// The node.
        node: NodeId,
        /// Whether it gets no new VMs.
        cordoned: bool,
    },
    /// Removes a node forever. Legal if the only VMs placed there are being deleted; their records are
    /// removed too.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// Raises the feature level. Legal if every node supports the new one.
    RaiseLevel {
        /// The new level.
        level: u32,
        /// The node that proposes it.
        node: NodeId,
        /// The highest level that this node's program supports.
        knows: u32,
    },
    /// Limits how many nodes may be declared down without an operator.
    LimitDown(DownLimit),
    /// Adds an API token, or replaces the one with the same name.
    PutApiToken(ApiTokenRecord),
    /// Revokes an API token.
    DeleteApiToken {
        /// Its name.
        name: String,
    },
}

impl MemberCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::SetTrust(_) => "set_trust",
            Self::PutJoinToken(_) => "put_join_token",
            Self::DeleteJoinToken { .. } => "delete_join_token",
            Self::Join { .. } => "join",
            Self::Announce { .. } => "announce",
            Self::Cordon { .. } => "cordon",
            Self::Remove { .. } => "remove_node",
            Self::RaiseLevel { .. } => "raise_level",
            Self::LimitDown(_) => "limit_down",
            Self::PutApiToken(_) => "put_api_token",
            Self::DeleteApiToken { .. } => "delete_api_token",
        }
    }

    /// See [`Command::may_be_repeated`](crate::Command::may_be_repeated).
    pub(crate) fn may_be_repeated(&self) -> bool {
        matches!(self, Self::Join { .. } | Self::Announce { .. })
    }

    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self) -> Option<Resource> {
        match self {
            Self::Cordon { node, .. } | Self::Remove { node } => Some(Resource::Node(*node)),
            Self::SetTrust(_) | Self::RaiseLevel { .. } | Self::LimitDown(_) => Some(Resource::Cluster),
            Self::PutApiToken(token) => Some(Resource::ApiToken(token.name.clone())),
            Self::DeleteApiToken { name } => Some(Resource::ApiToken(name.clone())),
            _ => None,
        }
    }
}

impl State {
    /// The authorities that nodes trust, once other nodes can join.
    pub fn trust(&self) -> Option<&Arc<TrustRecord>> {
        self.trust.one()
    }

    /// Outside the log: gives a restored state the authorities of a later state of its cluster.
    pub fn take_trust_from(&mut self, later: &Self) {
        if let Some(trust) =
            later.trust().filter(|new| self.trust().is_none_or(|old| old.version < new.version))
        {
            self.trust.put(TrustRecord::clone(trust));
        }
    }

    /// Unused join tokens.
    pub fn join_tokens(&self) -> impl Iterator<Item = &Arc<JoinTokenRecord>> {
        self.join_tokens.values()
    }

    /// API tokens in order of name.
    pub fn api_tokens(&self) -> impl Iterator<Item = &Arc<ApiTokenRecord>> {
        self.api_tokens.values()
    }

    /// The version of the join tokens.
    pub(crate) fn join_tokens_version(&self) -> u64 {
        list_version::hash(self.join_tokens.keys().map(|sha256| (sha256, 1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn during_a_change_of_the_authority_old_and_new_certificates_are_trusted() {
        let authority = |name: &str| Authority {
            certificate_pem: name.into(),
            sha256: name.into(),
            created_at_ms: 1,
            key_pem: Secret::from(String::new()),
            sealed: None,
        };
        let begun = TrustRecord {
            cluster: "c".into(),
            version: 2,
            authorities: vec![authority("old"), authority("new")],
            signer: 0,
        };
        let switched = begun.next_step().unwrap();
        assert_eq!((switched.signer().unwrap().sha256.as_str(), switched.authorities.len()), ("new", 2));
        let ended = switched.next_step().unwrap();
        assert_eq!((ended.authorities_pem().as_str(), ended.version), ("new", 4));
        assert_eq!(ended.next_step(), None);
    }

    #[test]
    fn secrets_are_not_printed() {
        let secret = Secret::from("hidden".to_owned());
        assert!(!format!("{secret:?}").contains("hidden"));
    }
}
