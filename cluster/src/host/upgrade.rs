//! Keeps the VMs of a host running if this node was upgraded and restarted before its agent.

use blixard_agent_api::{AgentClient, HeldLease};

use super::local::Local;
use crate::errors::chain;
use crate::raft::Consensus;

/// Passes a lease to an agent with another protocol. It does not wait, because that agent may hang.
pub(crate) fn pass_lease(agent: &AgentClient, consensus: &Consensus, local: &Local, lease: &HeldLease) {
    if !local.host().has_other_protocol {
        return;
    }
    let Some(cluster) = consensus.replica().state().cluster().map(|cluster| cluster.plan_base) else {
        return;
    };
    let (agent, lease) = (agent.clone(), lease.clone());
    tokio::task::spawn_blocking(move || {
        if let Err(error) = agent.renew_unnumbered(cluster, &lease) {
            tracing::debug!("cannot pass the lease to an agent of another version: {}", chain(&error));
        }
    });
}
