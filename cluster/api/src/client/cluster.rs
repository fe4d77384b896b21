//! Calls about the cluster itself.

use super::request::to;
use super::{Client, ClientError};
use crate::Page;
use crate::cluster::{
    Admission, Applicant, ClusterStatus, CreateToken, DownLimit, InitCluster, JoinCluster, NodeView,
    RaiseLevel, TokenView, TransferLeader,
};
use crate::drain::{DrainStatus, DrainedVm};
use crate::endpoint;
use crate::mesh::{MeshView, UpdateMesh};
use crate::placement::{DrainNode, NodePolicy, RebootNode};
use crate::project::{ImageQuota, Quota, QuotaView};
use crate::rebalance::ProposedMove;
use crate::restore::{FinishRestore, RestoreStatus};
use crate::server::Reloaded;
use crate::sizes::{Defaults, Sizes};

impl Client {
    /// Returns the status of the cluster, as the node sees it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn cluster(&self) -> Result<ClusterStatus, ClientError> {
        self.ask(to(endpoint::GetCluster, [])).await
    }

    /// Returns the settings and the nodes of the mesh.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn mesh(&self) -> Result<MeshView, ClientError> {
        self.ask(to(endpoint::GetMesh, [])).await
    }

    /// Changes the settings of the mesh.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn update_mesh(&self, change: &UpdateMesh) -> Result<MeshView, ClientError> {
        self.mutate(to(endpoint::UpdateMesh, []).json(change)?).await
    }

    /// Returns how the hosts differ from a restored state.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn restore_status(&self) -> Result<RestoreStatus, ClientError> {
        self.ask(to(endpoint::GetRestore, [])).await
    }

    /// Ends the restored state.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 while a decision is open.
    pub async fn finish_restore(&self, options: &FinishRestore) -> Result<RestoreStatus, ClientError> {
        self.mutate(to(endpoint::FinishRestore, []).json(options)?).await
    }

    /// Lets the node read its settings again.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if the settings are wrong.
    pub async fn reload_config(&self) -> Result<Reloaded, ClientError> {
        self.ask(to(endpoint::ReloadSettings, [])).await
    }

    /// Lets other nodes join this node. The node restarts its parts, so the next call may have to
    /// be repeated.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn init_cluster(&self, init: &InitCluster) -> Result<ClusterStatus, ClientError> {
        self.ask(to(endpoint::InitCluster, []).json(init)?).await
    }

    /// Makes the node leave its own empty cluster and join another one. The node restarts its parts.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if its own cluster is not empty.
    pub async fn join_cluster(&self, join: &JoinCluster) -> Result<Admission, ClientError> {
        self.ask(to(endpoint::JoinCluster, []).json(join)?).await
    }

    /// Asks to join the cluster as a node. The client's access must hold the secret of a join token.
    ///
    /// # Errors
    /// See [`ClientError`]; 403 if the join token is not valid.
    pub async fn apply_to_join(&self, applicant: &Applicant) -> Result<Admission, ClientError> {
        // The cluster returns the same admission to the same key.
        self.ask(to(endpoint::AdmitNode, []).json(applicant)?.repeatable()).await
    }

    /// Makes another node the leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn transfer_leader(&self, leader: &TransferLeader) -> Result<ClusterStatus, ClientError> {
        self.ask(to(endpoint::TransferLeader, []).json(leader)?).await
    }

    /// Begins to replace the cluster's certificate authority.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 while it is already being replaced.
    pub async fn rotate_authority(&self) -> Result<ClusterStatus, ClientError> {
        self.ask(to(endpoint::RotateAuthority, [])).await
    }

    /// Sets how many nodes may be declared down without an operator.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn limit_down(&self, limit: &DownLimit) -> Result<ClusterStatus, ClientError> {
        self.ask(to(endpoint::LimitDown, []).json(limit)?.repeatable()).await
    }

    /// Lists quota and usage of all projects with VMs or limits, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_quotas(&self) -> Result<Page<QuotaView>, ClientError> {
        self.ask(to(endpoint::ListQuotas, [])).await
    }

    /// Returns quota and usage of a project.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if the name is invalid.
    pub async fn quota(&self, project: &str) -> Result<QuotaView, ClientError> {
        self.ask(to(endpoint::GetQuota, [project])).await
    }

    /// Sets the quota of a project.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the project uses more.
    pub async fn set_quota(&self, project: &str, quota: &Quota) -> Result<QuotaView, ClientError> {
        self.mutate(to(endpoint::PutQuota, [project]).json(quota)?).await
    }

    /// Sets the limit of a project's images, or removes it.
    ///
    /// # Errors
    /// As [`Self::set_quota`].
    pub async fn set_image_quota(
        &self,
        project: &str,
        limit_mib: Option<u64>,
    ) -> Result<QuotaView, ClientError> {
        self.mutate(to(endpoint::PutImageQuota, [project]).json(&ImageQuota { limit_mib })?).await
    }

    /// Changes the quota of a project. Limits that this version does not know stay.
    ///
    /// # Errors
    /// As [`Self::set_quota`].
    pub async fn change_quota(
        &self,
        project: &str,
        change: impl FnOnce(Quota) -> Quota,
    ) -> Result<QuotaView, ClientError> {
        let mut quota = self.edit(to(endpoint::GetQuota, [project]), "/quota").await?;
        quota.value = change(quota.value);
        self.mutate(quota.put(to(endpoint::PutQuota, [project]))?).await
    }

    /// Returns the default sizes of a project, or without one those of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn defaults(&self, project: Option<&str>) -> Result<Defaults, ClientError> {
        match project {
            Some(project) => self.ask(to(endpoint::GetDefaults, [project])).await,
            None => self.ask(to(endpoint::GetClusterDefaults, [])).await,
        }
    }

    /// Changes the default sizes of a project, or without one those of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if a size is out of range.
    pub async fn change_defaults(
        &self,
        project: Option<&str>,
        change: impl FnOnce(Sizes) -> Sizes,
    ) -> Result<Defaults, ClientError> {
        let (get, part, put) = match project {
            Some(name) => (to(endpoint::GetDefaults, [name]), "/project", to(endpoint::PutDefaults, [name])),
            None => (to(endpoint::GetClusterDefaults, []), "/cluster", to(endpoint::PutClusterDefaults, [])),
        };
        let mut sizes = self.edit(get, part).await?;
        sizes.value = change(sizes.value);
        self.mutate(sizes.put(put)?).await
    }

    /// Raises the feature level.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if some node does not support it.
    pub async fn raise_level(&self, level: &RaiseLevel) -> Result<ClusterStatus, ClientError> {
        self.ask(to(endpoint::RaiseLevel, []).json(level)?.repeatable()).await
    }

    /// Creates a join token (`join-tokens`) or an API token (`tokens`).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_token(&self, kind: &str, token: &CreateToken) -> Result<TokenView, ClientError> {
        let request = for_kind(kind, to(endpoint::CreateToken, []), to(endpoint::CreateJoinToken, []))?;
        self.ask(request.json(token)?).await
    }

    /// Lists the join tokens (`join-tokens`) or the API tokens (`tokens`).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_tokens(&self, kind: &str) -> Result<Page<TokenView>, ClientError> {
        self.ask(for_kind(kind, to(endpoint::ListTokens, []), to(endpoint::ListJoinTokens, []))?).await
    }

    /// Makes an API token valid again that a restore has suspended.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn resume_token(&self, name: &str) -> Result<TokenView, ClientError> {
        self.mutate(to(endpoint::ResumeToken, [name])).await
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_token(&self, kind: &str, name: &str) -> Result<(), ClientError> {
        let mut request =
            for_kind(kind, to(endpoint::DeleteToken, [name]), to(endpoint::DeleteJoinToken, [name]))?;
        self.send(&mut request.call).await.map(drop)
    }

    /// Lists all nodes, sorted by number.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_nodes(&self) -> Result<Page<NodeView>, ClientError> {
        self.ask(to(endpoint::ListNodes, [])).await
    }

    /// Returns one node.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn node(&self, name: &str) -> Result<NodeView, ClientError> {
        self.ask(to(endpoint::GetNode, [name])).await
    }

    /// Excludes a node from getting new VMs, or includes it again.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn cordon(&self, name: &str, cordoned: bool) -> Result<NodeView, ClientError> {
        let request =
            if cordoned { to(endpoint::CordonNode, [name]) } else { to(endpoint::UncordonNode, [name]) };
        self.ask(request.repeatable()).await
    }

    /// Moves the VMs of a node away. Each has `grace_ms` milliseconds to shut down, or else its own time.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422.
    pub async fn drain(&self, name: &str, grace_ms: Option<u64>) -> Result<NodeView, ClientError> {
        let request = to(endpoint::DrainNode, [name]);
        // Older nodes refuse a body without a time.
        self.mutate(if grace_ms.is_some() { request.json(&DrainNode { grace_ms })? } else { request }).await
    }

    /// Returns what a drain of this node and the `others` does with each of their VMs.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, also from an older node.
    pub async fn drain_plan(&self, name: &str, others: &[String]) -> Result<Vec<DrainedVm>, ClientError> {
        self.ask(to(endpoint::GetDrainPlan, [name]).query("with", others)).await
    }

    /// Returns what is left on a drained node and on `others`.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, also from an older node.
    pub async fn drain_status(&self, name: &str, others: &[String]) -> Result<DrainStatus, ClientError> {
        self.ask(to(endpoint::GetDrainStatus, [name]).query("with", others)).await
    }

    /// Returns moves that would even out the load of the nodes.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 from an older node.
    pub async fn rebalance_plan(&self) -> Result<Vec<ProposedMove>, ClientError> {
        self.ask(to(endpoint::GetRebalancePlan, [])).await
    }

    /// Announces that the host of a node reboots: for this time its VMs stay placed there. 0 withdraws the
    /// announcement.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 below feature level 11, 422.
    pub async fn announce_reboot(&self, name: &str, for_ms: u64) -> Result<NodeView, ClientError> {
        self.mutate(to(endpoint::AnnounceNodeReboot, [name]).json(&RebootNode { for_ms })?).await
    }

    /// Declares a node down, regardless of how many were declared down recently. The cluster does
    /// not verify it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn declare_down(&self, name: &str) -> Result<NodeView, ClientError> {
        self.mutate(to(endpoint::DeclareNodeDown, [name])).await
    }

    /// Returns the policy of a node.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn node_policy(&self, name: &str) -> Result<NodePolicy, ClientError> {
        self.ask(to(endpoint::GetNodePolicy, [name])).await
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
        let mut policy = self.edit(to(endpoint::GetNodePolicy, [name]), "").await?;
        change(&mut policy.value);
        if policy.is_changed() {
            self.mutate(policy.put(to(endpoint::PutNodePolicy, [name]))?).await?;
        }
        Ok(policy.value)
    }

    /// Removes a node from the cluster forever.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if VMs are placed there, or without `force` while it has last copies.
    pub async fn remove_node(&self, name: &str, force: bool) -> Result<NodeView, ClientError> {
        self.ask(to(endpoint::DeleteNode, [name]).flag("force", force)).await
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
