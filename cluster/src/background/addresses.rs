//! Moves pool addresses. The leader grants and withdraws them, and each node reports what its host has. The
//! state derives the steps; this task adds their delays.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::{LOOK_AGAIN, LOOK_PAUSE, propose, wake};
use crate::host::local::Local;
use crate::liveness::Settings;
use crate::raft::Consensus;
use crate::state::address::{Delay, Step};
use crate::state::{Command, State};

/// Added to the wait for a lease, in milliseconds. Voters renew it until they have applied the same entry.
const VOTERS_MS: u64 = 2_000;
/// Pause after no node could take the address of a service, in milliseconds.
const RETRY_MS: u64 = 60_000;

/// The steps that are due, and since when. Pure. A new process or leader waits from the beginning.
#[derive(Default)]
struct Waiting(BTreeMap<IpAddr, (Step, u64)>);

impl Waiting {
    /// Replaces the steps, and returns the commands of those that have waited long enough.
    fn ripe(&mut self, steps: Vec<Step>, state: &State, now_ms: u64) -> Vec<Command> {
        let (before, mut commands) = (std::mem::take(&mut self.0), Vec::new());
        for step in steps {
            let same = before.get(&step.address).filter(|(known, _)| *known == step);
            let since_ms = same.map_or(now_ms, |(_, since_ms)| *since_ms);
            let delay_ms = match step.delay {
                Delay::None => 0,
                Delay::Lease => Settings::of(state).lease_over_ms().saturating_add(VOTERS_MS),
                Delay::Retry => RETRY_MS,
            };
            if now_ms.saturating_sub(since_ms) >= delay_ms {
                commands.push(step.command.clone().into());
            }
            self.0.insert(step.address, (step, since_ms));
        }
        commands
    }
}

/// Runs until `stop`.
pub async fn run(consensus: Consensus, local: Arc<Local>, stop: CancellationToken) {
    let (mut of_leader, mut of_holder) = (Waiting::default(), Waiting::default());
    let (mut revisions, clock) = (consensus.replica().revisions(), consensus.clock());
    while wake(&mut revisions, clock.beat(LOOK_AGAIN), &stop).await {
        let commands = {
            let (routed, leads) = (local.routed(), consensus.leads());
            let state = consensus.replica().state();
            let steps = if leads { state.address_steps(clock.now_ms()) } else { Vec::new() };
            let status = routed.status.as_deref().map(|status| (routed.revision, status));
            let reports = state.address_reports(consensus.node(), status);
            let now_ms = clock.boottime_ms();
            [of_leader.ripe(steps, &state, now_ms), of_holder.ripe(reports, &state, now_ms)].concat()
        };
        stop.run_until_cancelled(propose(&consensus, commands)).await;
        stop.run_until_cancelled(tokio::time::sleep(LOOK_PAUSE)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::NodeId;
    use crate::state::address::AddressCommand;

    #[test]
    fn a_step_waits_for_longer_than_a_lease_and_again_after_a_change() {
        let (mut waiting, address) = (Waiting::default(), "192.0.2.1".parse().unwrap());
        let mut ripe = |node, now_ms| {
            let step = Step { address, command: AddressCommand::Grant(address, node), delay: Delay::Lease };
            waiting.ripe(vec![step], &State::default(), now_ms).len()
        };
        assert_eq!(
            [
                ripe(NodeId(1), 9_000),
                ripe(NodeId(1), 14_400),
                ripe(NodeId(2), 17_000),
                ripe(NodeId(2), 25_000)
            ],
            [0, 0, 0, 1]
        );
    }
}
