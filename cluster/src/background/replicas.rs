//! The leader replaces the lost replicas of applications, and forgets applications that have no VMs.
//! This file decides when to look. `blixard_workflow::plan::repair` decides what to do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::application::APP_LABEL;
use blixard_api::rollout::progress::Order;
use blixard_api::rollout::{Goal, RolloutError, RolloutOptions};
use blixard_api::vm::Desired;
use blixard_workflow::run::Runner;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::rollouts::{Clients, change};
use crate::operations::Shared;
use crate::state::application::rollout::{RolloutChange, RolloutRecord};
use crate::state::{NodeStatus, State, VmRecord};

/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(2);
/// For how long the VMs of an application must be left alone. A script may be removing one after the other.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// Longest pause between two repairs that change nothing.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// For how long clients can read the rollout of an application without VMs, in milliseconds.
const KEPT_MS: u64 = 3_600_000;
/// Most repairs that are under way at once.
const REPAIRS_MAX: usize = 64;

/// For each VM that an application should have: its wanted state and whether it needs a node, if it exists.
type Census = Vec<Option<(Desired, bool)>>;

/// An application that lacks a VM.
struct Damage {
    census: Census,
    due: Instant,
    pause: Duration,
    repair: Option<AbortHandle>,
}

/// Does this work while this node leads, until `stop`.
pub async fn run(api: Shared, clients: Clients, stop: CancellationToken) {
    let (mut tasks, mut damaged) = (JoinSet::new(), BTreeMap::<u64, Damage>::new());
    while stop.run_until_cancelled(api.consensus.clock().beat(ROUND)).await.is_some() {
        while tasks.try_join_next().is_some() {}
        let mut before = std::mem::take(&mut damaged);
        if !api.consensus.leads() || api.consensus.replica().state().is_recovering() {
            tasks.abort_all();
            continue;
        }
        let records: Vec<_> = api.consensus.replica().state().rollouts().cloned().collect();
        for record in records {
            let Some(ended_at_ms) = record.ended_at_ms else { continue };
            let census = census(&api.consensus.replica().state(), &record);
            if census.iter().all(Option::is_none) {
                let is_old = api.consensus.clock().now_ms().saturating_sub(ended_at_ms) > KEPT_MS;
                if is_old
                    && record.baseline.iter().all(|baseline| baseline.scaled_to_zero.is_empty())
                    && record
                        .progress
                        .trials
                        .keys()
                        .all(|vm| api.consensus.replica().state().vm(*vm).is_none())
                    && !api.consensus.replica().state().describes_volumes(&record)
                {
                    stop.run_until_cancelled(change(&api, &record, RolloutChange::Forget)).await;
                }
            } else if record.repair_error.is_some()
                || census.iter().any(|vm| vm.is_none_or(|(_, waits)| waits))
            {
                let (known, now) =
                    (before.remove(&record.id).filter(|known| known.census == census), Instant::now());
                let new = Damage { census, due: now + QUIET_TIME, pause: QUIET_TIME, repair: None };
                let damage = damaged.entry(record.id).or_insert(known.unwrap_or(new));
                let is_idle = damage.repair.as_ref().is_none_or(AbortHandle::is_finished);
                if now >= damage.due && is_idle && tasks.len() < REPAIRS_MAX {
                    damage.repair = Some(tasks.spawn(repair(Arc::clone(&api), Arc::clone(&clients), record)));
                    (damage.due, damage.pause) = (now + damage.pause, (damage.pause * 2).min(PAUSE_MAX));
                }
            }
        }
    }
    tasks.shutdown().await;
}

fn census(state: &State, record: &RolloutRecord) -> Census {
    let is_own = |vm: &&Arc<VmRecord>| vm.spec.labels.get(APP_LABEL).is_some_and(|app| app == record.name());
    let names = record.baseline.iter().flat_map(|baseline| baseline.application.vms());
    let vms = names.map(|name| state.vm_named(&record.project, name).filter(is_own));
    vms.map(|vm| vm.map(|vm| (vm.desired, state.may_be_placed(vm)))).collect()
}

async fn repair(api: Shared, clients: Clients, record: Arc<RolloutRecord>) {
    let Some(baseline) = &record.baseline else { return };
    if api.catch_up().await.is_err() {
        return;
    }
    let nodes: BTreeSet<String> = {
        let state = api.consensus.replica().state();
        state
            .nodes()
            .filter(|node| node.offer.status != NodeStatus::Down)
            .map(|node| node.name.clone())
            .collect()
    };
    let options =
        RolloutOptions { timeout_ms: Some(QUIET_TIME.as_secs() * 1000), ..RolloutOptions::default() };
    let order = Order { goal: Goal::Scale, application: baseline.application.clone(), options };
    let client = clients(&baseline.author, &record);
    let error = Runner::new(&client, &record.project, &order)
        .repair(&nodes, &record.progress.trials)
        .await
        .err()
        .map(RolloutError::from);
    let message = |error: &Option<RolloutError>| error.as_ref().map(|error| error.body.message.clone());
    if message(&error) != message(&record.repair_error) {
        if let Some(reason) = message(&error) {
            tracing::warn!(
                project = record.project.as_str(),
                application = record.name(),
                reason,
                "cannot replace a replica"
            );
        }
        change(&api, &record, RolloutChange::Repaired(error)).await.ok();
    }
}
