//! Adds readings to the history of this host, reports its anomalies, and drains the host if it is slow and
//! the operator has asked for that.

use std::time::Duration;

use blixard_agent_api::usage::Scope;
use blixard_api::placement::EVICTION_GRACE_MS;
use tokio_util::sync::CancellationToken;

use crate::host::disks;
use crate::operations::usage::PACES_PATH;
use crate::operations::{Api, Shared};
use crate::state::{Command, NodeChange, NodeStatus};
use crate::telemetry::settings::MetricsSettings;
use crate::usage::anomalies::{Evidence, Misses};
use crate::usage::history::VM_INTERVALS;
use crate::watch;

/// Most other nodes with which this one compares its speeds.
const COMPARED_MAX: usize = 8;

/// Runs until `stop`.
pub(super) async fn run(
    api: Shared,
    mut settings: watch::Receiver<MetricsSettings>,
    stop: CancellationToken,
) {
    let mut misses = Misses::default();
    let work = async {
        loop {
            let setting_ms = settings.borrow_and_update().history_interval_ms;
            let pause_ms = {
                let mut history = api.local.history();
                history.interval_ms = history.interval_ms.max(setting_ms);
                history.interval_ms
            };
            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(pause_ms)) => {}
                Ok(()) = settings.changed() => {}
            }
            let setting_ms = settings.borrow().history_interval_ms;
            read(&api, &mut misses, setting_ms).await;
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn read(api: &Api, misses: &mut Misses, setting_ms: u64) {
    let reading = api.stats_here(Scope::All).await;
    let disks = tokio::task::spawn_blocking(disks::read).await.unwrap_or_default();
    let (node, now_ms) = (api.consensus.node(), api.consensus.clock().now_ms());
    let horizon_ms = setting_ms.saturating_mul(VM_INTERVALS);
    let paces = {
        let mut history = api.local.history();
        history.add(now_ms, &reading, setting_ms);
        history.speed.add(
            now_ms,
            horizon_ms,
            disks.into_iter().map(|(name, disk)| (name, disk.work)).collect(),
        );
        history.speed.paces().clone()
    };
    let Some(host) = reading.nodes.first() else { return };
    let compared: Vec<_> = {
        let state = api.consensus.replica().state();
        let up = state.nodes().filter(|other| other.id != node && other.offer.status == NodeStatus::Up);
        up.map(|other| other.id).take(if paces.may_be_slow() { COMPARED_MAX } else { 0 }).collect()
    };
    let (others, _) = api.ask_those(|other| compared.contains(&other.id), PACES_PATH).await;
    let changed = {
        let (state, history) = (api.consensus.replica().state(), api.local.history());
        let evidence = Evidence { history: &history, host, others: &others, now_ms, horizon_ms };
        let wanted = misses.report(&state, node, &evidence);
        state.node(node).is_some_and(|known| known.offer.anomalies != wanted).then_some(wanted)
    };
    let propose = |change| super::propose(&api.consensus, vec![Command::Node { node, change }]);
    if let Some(anomalies) = changed {
        propose(NodeChange::Anomalies(anomalies)).await;
    }
    if api.consensus.replica().state().may_drain_slow(node) {
        propose(NodeChange::DrainSlow { grace_ms: EVICTION_GRACE_MS }).await;
    }
}
