//! Renews this node's certificate, keeps its entry in the replicated state up to date, and stores the
//! addresses of the other members. The leader also completes a change of the authority. Each round compares
//! the present state with the wanted one, so nothing depends on seeing each change.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::wake;
use crate::auth::identity::{new_key, public_key};
use crate::auth::renewal::{followed, next_trust, renewed};
use crate::auth::tls::Tls;
use crate::auth::{AuthError, sealing};
use crate::clock;
use crate::errors::chain;
use crate::raft::Consensus;
use crate::raft::rebuild::MemberAddresses;
use crate::state::{Command, MemberCommand, NodeFacts, Proposal, TrustRecord, feature_level};

/// Time between two rounds if nothing changes.
const LOOK: Duration = Duration::from_secs(600);
/// How long changes are collected before the next round.
const GATHER: Duration = Duration::from_millis(100);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(2);
/// A renewal that keeps failing is logged once in this many rounds.
const ROUNDS_PER_LINE: u64 = 300;

/// The task that keeps this node's identity up to date.
pub struct Keeper {
    /// The state.
    pub consensus: Consensus,
    /// The keys in use, if other nodes can reach this one.
    pub tls: Option<Tls>,
    /// The state folder.
    pub folder: PathBuf,
    /// Name of this node.
    pub name: String,
    /// Labels for the location of this node.
    pub labels: BTreeMap<String, String>,
    /// The public key of this host's link, if the node has keys.
    pub link_key: Option<String>,
}

impl Keeper {
    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut revisions = self.consensus.replica().revisions();
        let (mut addresses, mut failures) = (None, 0_u64);
        // Begin as soon as this node is a member. It may vote a moment later, and must not forget that
        // it is one.
        if stop.run_until_cancelled(self.until_member()).await.is_none() {
            return;
        }
        loop {
            revisions.mark_unchanged();
            if let Err(error) = self.remember(&mut addresses) {
                tracing::error!("cannot store the addresses of the other members: {}", chain(&error));
            }
            let problem = self.renew().err().map(|error| chain(&error));
            failures = if problem.is_some() { failures.saturating_add(1) } else { 0 };
            // The first failure is not logged, because the sealing key of a new authority may be on its way.
            if let Some(reason) = problem.filter(|_| failures % ROUNDS_PER_LINE == 2) {
                tracing::error!("cannot renew this node's certificate: {reason}");
            }
            let is_done = stop.run_until_cancelled(self.announce()).await.unwrap_or(true) && failures == 0;
            if is_done && !wake(&mut revisions, tokio::time::sleep(LOOK), &stop).await {
                return;
            }
            // Most changes do not concern the keeper, and under load there are thousands a second.
            let pause = if is_done { GATHER } else { PAUSE };
            if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }

    /// A node that has stopped right after its join may lack its own record, and have another address now.
    async fn until_member(&self) {
        let (mut revisions, mut is_announced) = (self.consensus.replica().revisions(), false);
        let member = |_: &u64| self.consensus.replica().state().node(self.consensus.node()).is_some();
        while tokio::time::timeout(PAUSE, revisions.wait_for(member)).await.is_err() {
            let facts = self.facts(None).ok().filter(|_| !is_announced);
            if let Some(facts) = facts {
                is_announced = self.announce_address(facts).await;
            }
        }
    }

    /// Tells the leader where this node is, although the node may not know who leads.
    async fn announce_address(&self, facts: NodeFacts) -> bool {
        let announce = MemberCommand::Announce { node: self.consensus.node(), facts: Box::new(facts) };
        let command = Command::Member(Box::new(announce));
        self.consensus
            .propose_to_any(Proposal { now_ms: clock::now_ms(), key: None, by: None, command })
            .await
    }

    /// Stores the addresses of the other members if they have changed.
    fn remember(&self, known: &mut Option<MemberAddresses>) -> Result<(), AuthError> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let now = MemberAddresses::of(&self.consensus.replica().state(), self.consensus.node());
        let Some(now) = now.filter(|now| Some(now) != known.as_ref()) else { return Ok(()) };
        let mut keys = tls.keys();
        if keys.identity.others.as_ref() != Some(&now.others) {
            keys.identity.others = Some(now.others.clone());
            keys.store(&self.folder)?;
            tls.replace(keys)?;
        }
        now.store(&self.folder)?;
        *known = Some(now);
        Ok(())
    }

    fn renew(&self) -> Result<(), AuthError> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let Some(trust) = self.consensus.replica().state().trust().cloned() else { return Ok(()) };
        let trust = sealing::opened(&trust, &self.folder);
        let Some(keys) = renewed(&tls.keys(), &trust, clock::now_ms(), new_key)? else { return Ok(()) };
        keys.store(&self.folder)?;
        tls.replace(keys)?;
        tracing::info!(trust = trust.version, "this node has renewed its identity");
        Ok(())
    }

    /// Returns what this node announces about itself.
    fn facts(&self, trust: Option<&TrustRecord>) -> Result<NodeFacts, AuthError> {
        let keys = self.tls.as_ref().map(Tls::keys);
        let identity = keys.as_ref().map(|keys| &keys.identity);
        Ok(NodeFacts {
            name: self.name.clone(),
            address: identity.filter(|it| !it.is_behind_nat()).map(|it| it.address),
            link_key: self.link_key.clone(),
            public_key: keys.as_ref().map(|keys| public_key(&keys.key_pem)).transpose()?,
            labels: self.labels.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            feature_level: feature_level(),
            trust_version: match (&keys, trust) {
                (Some(keys), Some(trust)) => followed(keys, trust)?,
                _ => 0,
            },
        })
    }

    /// Announces what has changed about this node. If nothing has, the leader continues a change of the
    /// authority. Returns false if this should be tried again soon.
    async fn announce(&self) -> bool {
        let (known, trust, next) = {
            let state = self.consensus.replica().state();
            (state.node(self.consensus.node()).cloned(), state.trust().cloned(), next_trust(&state))
        };
        let Some(known) = known else { return true };
        let facts = match self.facts(trust.as_deref()) {
            Ok(facts) => facts,
            Err(error) => {
                tracing::error!("cannot use this node's key: {}", chain(&error));
                return true;
            }
        };
        // The leader cannot reach a node behind NAT whose link has a new key either.
        let has_moved =
            known.address != facts.address || (known.is_behind_nat() && known.link_key != facts.link_key);
        if has_moved && self.announce_address(facts.clone()).await {
            return false;
        }
        if known.facts() != facts {
            let node = self.consensus.node();
            return self.propose(MemberCommand::Announce { node, facts: Box::new(facts) }).await;
        }
        if let Some(next) = next.filter(|_| self.consensus.leads()) {
            tracing::info!(version = next.version, "continuing the change of the cluster's authority");
            return self.propose(MemberCommand::SetTrust(Box::new(next))).await;
        }
        true
    }

    async fn propose(&self, command: MemberCommand) -> bool {
        let kind = command.kind();
        let proposal = Proposal {
            now_ms: clock::now_ms(),
            key: None,
            by: None,
            command: Command::Member(Box::new(command)),
        };
        match self.consensus.propose(proposal).await {
            Ok((_, Ok(_))) => true,
            Ok((_, Err(refusal))) => {
                tracing::warn!("{kind} is refused: {refusal}");
                false
            }
            Err(error) => {
                tracing::debug!("cannot propose {kind} now: {error}");
                false
            }
        }
    }
}
