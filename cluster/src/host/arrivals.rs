//! Records how far the copies are for which VMs wait. Users see that on every node, and `run` gives up on a
//! VM whose reason stays the same.

use std::time::Duration;

use blixard_agent_api::HostReport;
use blixard_agent_api::report::ReasonKind;
use blixard_api::image::PullProgress;
use blixard_api::vm::Phase;
use tokio::time::Instant;

use crate::state::{Command, NodeId, Observed, State};

/// The shortest time between two records, each of which is a log entry for every VM that waits.
const PAUSE: Duration = Duration::from_secs(20);

/// When the next record may be made.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    due: Option<Instant>,
}

impl Arrivals {
    /// The commands that record the progress of these copies to `node`. Short copies cause none.
    pub(super) fn news(
        &mut self,
        state: &State,
        node: NodeId,
        report: &HostReport,
        copies: &[PullProgress],
        now: Instant,
    ) -> Vec<Command> {
        if report.missing.is_empty() {
            self.due = None;
            return Vec::new();
        }
        let mib = |bytes: fn(&PullProgress) -> u64| copies.iter().map(bytes).sum::<u64>() >> 20;
        let (received, total) = (mib(|copy| copy.received_bytes), mib(|copy| copy.total_bytes));
        if now < *self.due.get_or_insert(now + PAUSE) || received == 0 {
            return Vec::new();
        }
        self.due = Some(now + PAUSE);
        let waiting = report.vms.iter().filter(|reported| reported.cause == Some(ReasonKind::AwaitsContent));
        let records = waiting.filter_map(|reported| {
            let vm = state.vm(reported.vm).filter(|vm| (vm.node, vm.epoch) == (node, reported.epoch.0))?;
            let reason =
                format!("{}; its host has fetched {received} of {total} MiB", reported.reason.as_ref()?);
            let observed = Observed { reason: Some(reason), cause: reported.cause, ..vm.observed.clone() }
                .for_members(state);
            let is_news =
                observed.phase == Phase::Preparing && observed != vm.observed && vm.is_news(&observed);
            is_news.then(|| Command::RecordReport {
                id: vm.id,
                node,
                epoch: vm.epoch,
                observed: Box::new(observed),
            })
        });
        records.collect()
    }
}
