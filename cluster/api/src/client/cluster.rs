//! Calls about the cluster itself.

use super::{Client, ClientError};
use crate::Page;
use crate::cluster::{CreateToken, NodeView, TokenView};
use crate::placement::{DrainNode, NodePolicy, RebootNode};
use crate::project::{ImageQuota, Quota, QuotaView};
use crate::sizes::{Defaults, Sizes};
use crate::{ProjectStr, endpoint};

impl Client {
    /// Sets the limit of a project's images, or removes it.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the project uses more.
    pub async fn set_image_quota(
        &self,
        project: &ProjectStr,
        limit_mib: Option<u64>,
    ) -> Result<QuotaView, ClientError> {
        self.call(endpoint::PutImageQuota.at([project]).json(&ImageQuota { limit_mib })).await
    }

    /// Changes the quota of a project. Limits that this version does not know stay.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the project uses more.
    pub async fn change_quota(
        &self,
        project: &ProjectStr,
        change: impl FnOnce(Quota) -> Quota,
    ) -> Result<QuotaView, ClientError> {
        let mut quota = self.edit(endpoint::GetQuota.at([project]), "/quota").await?;
        quota.value = change(quota.value);
        self.call(quota.put(endpoint::PutQuota.at([project]))).await
    }

    /// Returns the default sizes of a project, or without one those of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn defaults(&self, project: Option<&ProjectStr>) -> Result<Defaults, ClientError> {
        match project {
            Some(project) => self.call(endpoint::GetDefaults.at([project])).await,
            None => self.call(endpoint::GetClusterDefaults.at([])).await,
        }
    }

    /// Changes the default sizes of a project, or without one those of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if a size is out of range.
    pub async fn change_defaults(
        &self,
        project: Option<&ProjectStr>,
        change: impl FnOnce(Sizes) -> Sizes,
    ) -> Result<Defaults, ClientError> {
        let (get, part, put) = match project {
            Some(name) => (endpoint::GetDefaults.at([name]), "/project", endpoint::PutDefaults.at([name])),
            None => (endpoint::GetClusterDefaults.at([]), "/cluster", endpoint::PutClusterDefaults.at([])),
        };
        let mut sizes = self.edit(get, part).await?;
        sizes.value = change(sizes.value);
        self.call(sizes.put(put)).await
    }

    /// Creates a join token (`join-tokens`) or an API token (`tokens`).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_token(&self, kind: &str, token: &CreateToken) -> Result<TokenView, ClientError> {
        let request = for_kind(kind, endpoint::CreateToken.at([]), endpoint::CreateJoinToken.at([]))?;
        self.call(request.json(token)).await
    }

    /// Lists the join tokens (`join-tokens`) or the API tokens (`tokens`).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_tokens(&self, kind: &str) -> Result<Page<TokenView>, ClientError> {
        self.call(for_kind(kind, endpoint::ListTokens.at([]), endpoint::ListJoinTokens.at([]))?).await
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_token(&self, kind: &str, name: &str) -> Result<(), ClientError> {
        let request = for_kind(kind, endpoint::DeleteToken.at([name]), endpoint::DeleteJoinToken.at([name]))?;
        self.call(request).await
    }

    /// Excludes a node from getting new VMs, or includes it again.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn cordon(&self, name: &str, cordoned: bool) -> Result<NodeView, ClientError> {
        let request =
            if cordoned { endpoint::CordonNode.at([name]) } else { endpoint::UncordonNode.at([name]) };
        self.call(request).await
    }

    /// Moves the VMs of a node away. Each has `grace_ms` milliseconds to shut down, or else its own time.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422.
    pub async fn drain(&self, name: &str, grace_ms: Option<u64>) -> Result<NodeView, ClientError> {
        let request = endpoint::DrainNode.at([name]);
        match grace_ms {
            Some(_) => self.call(request.json(&DrainNode { grace_ms })).await,
            None => self.call(request).await,
        }
    }

    /// Announces that the host of a node reboots: for this time its VMs stay placed there. 0 withdraws the
    /// announcement.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422.
    pub async fn announce_reboot(&self, name: &str, for_ms: u64) -> Result<NodeView, ClientError> {
        self.call(endpoint::AnnounceNodeReboot.at([name]).json(&RebootNode { for_ms })).await
    }

    /// Changes the policy of a node and returns it. Settings that this version does not know stay.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422.
    pub async fn change_node_policy(
        &self,
        name: &str,
        change: impl FnOnce(&mut NodePolicy),
    ) -> Result<NodePolicy, ClientError> {
        let mut policy = self.edit(endpoint::GetNodePolicy.at([name]), "").await?;
        change(&mut policy.value);
        if policy.is_changed() {
            self.call(policy.put(endpoint::PutNodePolicy.at([name]))).await?;
        }
        Ok(policy.value)
    }
}

/// Chooses the request for this kind of token.
fn for_kind<R>(kind: &str, api: R, join: R) -> Result<R, ClientError> {
    match kind {
        "tokens" => Ok(api),
        "join-tokens" => Ok(join),
        _ => Err(ClientError::BadRequest(format!("{kind:?} is neither tokens nor join-tokens"))),
    }
}
