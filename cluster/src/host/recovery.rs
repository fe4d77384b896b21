//! After a recovery, compares the state with the plan that the agent has stored. Until that is done, the
//! state has no plan for this host.

use std::time::Duration;

use blixard_agent_api::VmPlan;

use super::Agent;
use super::local::{Local, Trouble};
use super::news::observed;
use crate::errors::chain;
use crate::raft::Consensus;
use crate::state::recovery::compare;
use crate::state::{Observed, Proposal};

/// Pause after a comparison has failed.
const PAUSE: Duration = Duration::from_millis(500);

/// Compares this host whenever the state waits for that.
pub(super) async fn run(consensus: &Consensus, local: &Local, agent: &dyn Agent) {
    let mut revisions = consensus.replica().revisions();
    loop {
        revisions.mark_unchanged();
        let is_unheard = consensus.replica().state().is_unheard(consensus.node());
        if is_unheard && let Err(reason) = compare(consensus, agent).await {
            let reason = format!("cannot compare this host with the restored state: {reason}");
            if local.host().trouble.is_none_or(|trouble| trouble.reason != reason) {
                tracing::warn!("{reason}");
            }
            local.trouble(Some(Trouble { reason, is_stuck: false }));
            tokio::time::sleep(PAUSE).await;
            // The last proposal may have been applied after all, and the agent may have its plan by now.
            if !consensus.replica().state().is_unheard(consensus.node()) {
                local.trouble(None);
            }
        } else if revisions.changed().await.is_err() {
            return;
        }
    }
}

async fn compare(consensus: &Consensus, agent: &dyn Agent) -> Result<(), String> {
    let report = agent.observe(0, 0, 0).await.map_err(|error| chain(&error))?;
    let stored = agent.stored_plan().await.map_err(|error| chain(&error))?;
    let observed = |plan: &VmPlan| {
        let at = report.vms.binary_search_by_key(&plan.vm, |vm| vm.vm).ok()?;
        let vm = report.vms.get(at).filter(|vm| vm.epoch == plan.epoch)?;
        // The output of a health check is not masked yet. The next report brings it.
        Some(Observed { health: None, asleep: false, can_migrate: false, ..observed(vm) })
    };
    let commands = {
        let state = consensus.replica().state();
        compare::commands(&state, consensus.node(), &stored, |plan: &VmPlan| {
            Some(observed(plan)?.for_members(&state))
        })
    };
    for command in commands {
        let proposal = Proposal { now_ms: consensus.clock().now_ms(), key: None, by: None, command };
        let (_, outcome) = consensus.propose(proposal).await.map_err(|error| error.to_string())?;
        outcome.map_err(|refusal| refusal.to_string())?;
    }
    tracing::info!("this host was compared with the restored state: see blixard cluster restore status");
    Ok(())
}
