//! Keys for tests. Other crates get them with the feature `testing`.
#![allow(clippy::unwrap_used, reason = "only tests call this")]

use std::time::{Duration, UNIX_EPOCH};

use crate::authority::certify_vouched;
use crate::identity::{Identity, Keys, new_key, public_key};
use crate::state::{Command, MemberCommand, NodeFacts, NodeId, TrustRecord};
use crate::vouch::endorse;

/// How long the certificates of [`keys`] are valid.
pub const VALID: Duration = Duration::from_secs(60);

/// Milliseconds of Unix time, against which handshakes check certificates.
pub fn now_ms() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap()
}

/// Returns keys of a node, for which `by` vouches.
pub fn keys(trust: &TrustRecord, node: NodeId, by: Option<&Keys>) -> Keys {
    let (key_pem, public) = new_key().unwrap();
    let endorsements = by.map(|by| endorse(by, node, &public).unwrap()).unwrap_or_default();
    let certificate_pem = certify_vouched(trust, node, &public, 1, VALID, &endorsements).unwrap();
    let address = "192.0.2.1:7440".parse().unwrap();
    let identity = Identity {
        cluster: trust.cluster.clone(),
        node,
        address,
        bind: address,
        trust_version: 1,
        others: None,
        contacts: Default::default(),
    };
    Keys { identity, key_pem, certificate_pem, authorities_pem: trust.authorities_pem() }
}

/// Returns the command by which a node announces its keys.
pub fn announce(keys: &Keys) -> Command {
    let facts = NodeFacts {
        name: "one".into(),
        address: None,
        public_key: Some(public_key(&keys.key_pem).unwrap()),
        link_key: None,
        labels: Default::default(),
        version: "1".into(),
        feature_level: crate::state::feature_level(),
        trust_version: 1,
    };
    let node = keys.identity.node;
    Command::Member(Box::new(MemberCommand::Announce { node, facts: Box::new(facts) }))
}
