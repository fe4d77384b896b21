//! Gets the private key of the cluster's authority for requests, creates the next authority, and notices
//! when the state has returned to an earlier one.

use crate::auth::identity::Identity;
use crate::auth::secret_keys::FOLDER;
use crate::auth::{AuthError, authority, sealing};
use crate::clock;
use crate::errors::chain;
use crate::operations::{Api, Failure};
use crate::state::{Authority, TrustRecord};

/// Most authorities that nodes trust at once. Each loss of a key during a change adds one.
const AUTHORITIES_MAX: usize = 8;

impl Api {
    /// The present trust for signing, if the cluster has an authority. It must never be proposed. The sealing
    /// key is fetched from another node if necessary.
    pub(in crate::operations) async fn signing_trust(&self) -> Result<Option<TrustRecord>, Failure> {
        let trust = self.consensus.replica().state().trust().cloned();
        let Some(trust) = trust else { return Ok(None) };
        let Some(name) = trust.signer().and_then(Authority::sealing_key) else {
            return Ok(Some(trust.as_ref().clone()));
        };
        let opened = self.find_key(name).await.and_then(|key| sealing::opened_with(&trust, &key));
        opened.map(Some).ok_or_else(|| {
            let reason = AuthError::Sealed(name.to_owned());
            Failure::unavailable(format!("node {} {reason}", self.node_name)).retryable()
        })
    }

    /// Returns this node's identity if it is from a later trust than the cluster has, as after the state was
    /// restored from a backup. Such an identity is never renewed. `None` if no leader confirms the state.
    pub(in crate::operations) async fn identity_ahead(&self) -> Option<Identity> {
        let identity = self.tls.as_ref()?.identity();
        let is_ahead = || {
            self.consensus.replica().state().trust().map_or(0, |trust| trust.version) < identity.trust_version
        };
        // A node that has just joined is ahead too, until it has caught up.
        (is_ahead() && self.catch_up().await.is_ok() && is_ahead()).then_some(identity)
    }

    /// The failure for such an identity, with the steps that replace it.
    pub(in crate::operations) fn ahead_failure(&self, identity: &Identity) -> Failure {
        let first = if self.consensus.is_alone() {
            "on this node run"
        } else {
            "stop all nodes, run one of them once with --force-new-cluster, start it, and follow blixard \
             doctor there; for this node that is"
        };
        Failure::conflict(
            "the cluster's state has an earlier authority than this node, as after restoring a backup: the \
             node cannot renew its certificate or admit nodes",
        )
        .suggest(format!(
            "{first}: sudo blixard cluster init --address {} --bind {} (other nodes must then join again)",
            identity.address, identity.bind
        ))
    }

    /// Returns the trust with which a change of the authority begins. A change that is under way begins again
    /// only if the key of its new authority is lost, because without that key it could never end.
    pub(in crate::operations) async fn with_new_authority(
        &self,
        trust: &TrustRecord,
    ) -> Result<TrustRecord, Failure> {
        if trust.authorities.len() > 1 {
            let is_lost = match trust.authorities.last().and_then(Authority::sealing_key) {
                Some(name) => self.find_key(name).await.is_none(),
                None => false,
            };
            if !is_lost || trust.authorities.len() >= AUTHORITIES_MAX {
                let failure = Failure::conflict("the authority is already being replaced");
                return Err(failure.suggest("blixard cluster status"));
            }
        }
        let internal = |error: AuthError| Failure::internal(chain(&error));
        let mut new = authority::make(&trust.cluster, clock::now_ms()).map_err(internal)?;
        let key = sealing::seal(&mut new).map_err(internal)?;
        self.spread_key(&key).await?;
        tracing::info!(key = key.name(), "the next authority has a new key in the folder {FOLDER}");
        let mut next = trust.clone();
        next.version = next.version.saturating_add(1);
        next.authorities.push(new);
        Ok(next)
    }
}
