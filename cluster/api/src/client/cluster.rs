//! Calls about the cluster itself.

use hyper::Method;

use super::transport::{self, Call};
use super::{Client, ClientError, escape};
use crate::Page;
use crate::cluster::{
    Admission, Applicant, ClusterStatus, CreateToken, DownLimit, InitCluster, JoinCluster, NodeView,
    RaiseLevel, TokenView, TransferLeader,
};
use crate::placement::{DrainNode, NodePolicy, RebootNode};
use crate::project::{Quota, QuotaView};
use crate::server::Reloaded;

impl Client {
    /// Returns the status of the cluster, as the node sees it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn cluster(&self) -> Result<ClusterStatus, ClientError> {
        self.get("/v1/cluster".into()).await
    }

    /// Lets the node read its settings again.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if the settings are wrong.
    pub async fn reload_config(&self) -> Result<Reloaded, ClientError> {
        self.once(Call::new(Method::POST, "/v1/config:reload".into())).await
    }

    /// Lets other nodes join this node. The node restarts its parts, so the next call may have to
    /// be repeated.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn init_cluster(&self, init: &InitCluster) -> Result<ClusterStatus, ClientError> {
        self.once(Call::new(Method::POST, "/v1/cluster:init".into()).json(init)?).await
    }

    /// Makes the node leave its own empty cluster and join another one. The node restarts its parts.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if its own cluster is not empty.
    pub async fn join_cluster(&self, join: &JoinCluster) -> Result<Admission, ClientError> {
        self.once(Call::new(Method::POST, "/v1/node:join".into()).json(join)?).await
    }

    /// Asks to join the cluster as a node. The client's access must hold the secret of a join token.
    ///
    /// # Errors
    /// See [`ClientError`]; 403 if the join token is not valid.
    pub async fn apply_to_join(&self, applicant: &Applicant) -> Result<Admission, ClientError> {
        // The cluster returns the same admission to the same key.
        self.once(Call::new(Method::POST, "/v1/cluster:join".into()).json(applicant)?.repeatable()).await
    }

    /// Makes another node the leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn transfer_leader(&self, to: &TransferLeader) -> Result<ClusterStatus, ClientError> {
        self.once(Call::new(Method::POST, "/v1/cluster:transfer-leader".into()).json(to)?).await
    }

    /// Begins to replace the cluster's certificate authority.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 while it is already being replaced.
    pub async fn rotate_authority(&self) -> Result<ClusterStatus, ClientError> {
        self.once(Call::new(Method::POST, "/v1/cluster:rotate-authority".into())).await
    }

    /// Sets how many nodes may be declared down without an operator.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn limit_down(&self, limit: &DownLimit) -> Result<ClusterStatus, ClientError> {
        let call = Call::new(Method::POST, "/v1/cluster:limit-down".into()).json(limit)?;
        self.once(call.repeatable()).await
    }

    /// Lists quota and usage of all projects with VMs or limits, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_quotas(&self) -> Result<Page<QuotaView>, ClientError> {
        self.get("/v1/quotas".into()).await
    }

    /// Returns quota and usage of a project.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if the name is invalid.
    pub async fn quota(&self, project: &str) -> Result<QuotaView, ClientError> {
        self.get(format!("/v1/projects/{}/quota", escape(project))).await
    }

    /// Sets the quota of a project.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the project uses more.
    pub async fn set_quota(&self, project: &str, quota: &Quota) -> Result<QuotaView, ClientError> {
        let call = Call::new(Method::PUT, format!("/v1/projects/{}/quota", escape(project)));
        self.mutate(call.json(quota)?).await
    }

    /// Raises the feature level.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if some node does not support it.
    pub async fn raise_level(&self, level: &RaiseLevel) -> Result<ClusterStatus, ClientError> {
        let call = Call::new(Method::POST, "/v1/cluster:raise-level".into()).json(level)?;
        self.once(call.repeatable()).await
    }

    /// Creates a join token (`join-tokens`) or an API token (`tokens`).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_token(&self, kind: &str, token: &CreateToken) -> Result<TokenView, ClientError> {
        self.once(Call::new(Method::POST, format!("/v1/{kind}")).json(token)?).await
    }

    /// Lists the join tokens (`join-tokens`) or the API tokens (`tokens`).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_tokens(&self, kind: &str) -> Result<Page<TokenView>, ClientError> {
        self.get(format!("/v1/{kind}")).await
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_token(&self, kind: &str, name: &str) -> Result<(), ClientError> {
        let call = &mut Call::new(Method::DELETE, format!("/v1/{kind}/{}", escape(name)));
        self.send(call).await.map(drop)
    }

    /// Lists all nodes, sorted by number.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_nodes(&self) -> Result<Page<NodeView>, ClientError> {
        self.get("/v1/nodes".into()).await
    }

    /// Returns one node.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn node(&self, name: &str) -> Result<NodeView, ClientError> {
        self.get(format!("/v1/nodes/{}", escape(name))).await
    }

    /// Excludes a node from getting new VMs, or includes it again.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn cordon(&self, name: &str, cordoned: bool) -> Result<NodeView, ClientError> {
        let verb = if cordoned { "cordon" } else { "uncordon" };
        let call = Call::new(Method::POST, format!("/v1/nodes/{}:{verb}", escape(name)));
        self.once(call.repeatable()).await
    }

    /// Moves the VMs of a node away. Each has `grace_ms` milliseconds to shut down.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422.
    pub async fn drain(&self, name: &str, grace_ms: u64) -> Result<NodeView, ClientError> {
        let call = Call::new(Method::POST, format!("/v1/nodes/{}:drain", escape(name)));
        self.mutate(call.json(&DrainNode { grace_ms })?).await
    }

    /// Announces that the host of a node reboots: for this time its VMs stay placed there. 0 withdraws the
    /// announcement.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 below feature level 11, 422.
    pub async fn announce_reboot(&self, name: &str, for_ms: u64) -> Result<NodeView, ClientError> {
        let call = Call::new(Method::POST, format!("/v1/nodes/{}:reboot", escape(name)));
        self.mutate(call.json(&RebootNode { for_ms })?).await
    }

    /// Declares a node down, regardless of how many were declared down recently. The cluster does
    /// not verify it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn declare_down(&self, name: &str) -> Result<NodeView, ClientError> {
        self.mutate(Call::new(Method::POST, format!("/v1/nodes/{}:down", escape(name)))).await
    }

    /// Returns the policy of a node.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn node_policy(&self, name: &str) -> Result<NodePolicy, ClientError> {
        self.get(format!("/v1/nodes/{}/policy", escape(name))).await
    }

    /// Replaces the policy of a node.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422.
    pub async fn set_node_policy(&self, name: &str, policy: &NodePolicy) -> Result<NodeView, ClientError> {
        let call = Call::new(Method::PUT, format!("/v1/nodes/{}/policy", escape(name)));
        self.mutate(call.json(policy)?).await
    }

    /// Removes a node from the cluster forever.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if VMs are placed there.
    pub async fn remove_node(&self, name: &str) -> Result<NodeView, ClientError> {
        self.once(Call::new(Method::DELETE, format!("/v1/nodes/{}", escape(name)))).await
    }

    /// Sends a change without an idempotency key, because nodes of older releases ignore it there.
    pub(super) async fn once<T: serde::de::DeserializeOwned>(
        &self,
        mut call: Call,
    ) -> Result<T, ClientError> {
        let response = self.send(&mut call).await?;
        transport::json(self.host(), response).await
    }
}
