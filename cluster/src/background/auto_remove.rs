//! The leader removes VMs with `spec.auto_remove` when their delay is over and the hooks agree. A new leader
//! begins the delays again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::VmId;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::lead;
use crate::hooks::Hooks;
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::raft::Consensus;
use crate::state::vm::attention::Attention;
use crate::state::vm::auto_remove::Ending;
use crate::state::{Command, NodeId, State, VmChange, VmRecord};

/// Most removals of one round.
const COMMANDS_MAX: usize = 1024;
/// Most VMs whose hooks run at once. Requests need the other places for hooks.
const ASKED_MAX: usize = 8;
/// Pause before the hooks are asked again about the same VM, in milliseconds.
const ASK_AGAIN_MS: u64 = 60_000;
/// Most milliseconds that count between two rounds. After a longer gap this node has not led, or the cluster
/// has accepted no commands, so clients may have been unable to hold their VMs.
const STEP_MS_MAX: u64 = 1000;

/// The delays of the VMs that have ended. Pure.
#[derive(Debug, Default)]
struct Delays {
    left_ms: BTreeMap<VmId, (Ending, u64)>,
    round_ms: u64,
}

impl Delays {
    /// Advances the delays to this moment, and returns the VMs that can be removed.
    fn due(&mut self, state: &State, now_ms: u64) -> Vec<(Arc<VmRecord>, Ending)> {
        let step_ms = now_ms.saturating_sub(self.round_ms).min(STEP_MS_MAX);
        self.round_ms = now_ms;
        let before = std::mem::take(&mut self.left_ms);
        let mut due = Vec::new();
        for vm in state.vms_needing(Attention::Removal) {
            let (Some(ending), Some(wanted)) = (vm.ending(), vm.spec.auto_remove) else { continue };
            let known = before.get(&vm.id).filter(|(known, _)| *known == ending);
            let left_ms = known.map_or(wanted.delay_ms, |(_, left_ms)| left_ms.saturating_sub(step_ms));
            self.left_ms.insert(vm.id, (ending, left_ms));
            if left_ms == 0 && !state.is_recovering() {
                due.push((Arc::clone(vm), ending));
            }
        }
        // The state refuses to remove a VM whose disk is being copied.
        let nodes: BTreeSet<NodeId> = due.iter().map(|(vm, _)| vm.node).collect();
        let copied: BTreeSet<VmId> = nodes.into_iter().flat_map(|node| state.copied_on(node)).collect();
        due.retain(|(vm, _)| !copied.contains(&vm.id));
        due
    }
}

/// Does this work while this node leads, until `stop`.
pub async fn run(consensus: Consensus, hooks: Arc<Hooks>, stop: CancellationToken) {
    let mut delays = Delays::default();
    // Hooks run beside the rounds, so that a slow one does not delay projects without hooks.
    let mut asked: JoinSet<Option<Command>> = JoinSet::new();
    let work = || {
        let answers = std::iter::from_fn(|| asked.try_join_next());
        let mut commands: Vec<Command> = answers.filter_map(|answer| answer.ok().flatten()).collect();
        let due = delays.due(&consensus.replica().state(), consensus.clock().monotonic_us() / 1000);
        for (vm, ending) in due {
            let remove = Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Remove(ending) };
            if !hooks.any(Event::BeforeDelete, &vm.project) {
                commands.push(remove);
            } else if asked.len() < ASKED_MAX {
                delays.left_ms.insert(vm.id, (ending, ASK_AGAIN_MS));
                let hooks = Arc::clone(&hooks);
                asked.spawn(async move {
                    let answer = hooks.before(Event::BeforeDelete, || Subject::vm(&vm), &vm.project).await;
                    answer.is_ok().then_some(remove)
                });
            }
        }
        commands.truncate(COMMANDS_MAX);
        commands
    };
    lead(&consensus, work, &stop).await;
}

#[cfg(test)]
mod tests {
    use blixard_api::removal::AutoRemove;
    use blixard_api::vm::Phase;

    use super::*;
    use crate::state::Observed;
    use crate::state::testing::{Cluster, create, id};

    #[test]
    fn a_hold_restarts_the_delay_and_a_long_gap_between_rounds_does_not_end_it() {
        let (mut cluster, mut command) = (Cluster::new(16), create(1, "a"));
        let Command::CreateVm { spec, .. } = &mut command else { panic!() };
        spec.auto_remove = Some(AutoRemove { delay_ms: 2000 });
        cluster.run(command).unwrap();
        let observed = Box::new(Observed { phase: Phase::Stopped, ..Observed::nothing(1) });
        cluster.run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }).unwrap();
        let mut delays = Delays::default();
        assert_eq!([0, 1000, 1999, 2000].map(|ms| delays.due(&cluster.state, ms).len()), [0, 0, 0, 1]);
        cluster.run(Command::Vm { id: id(1), epoch: 1, change: VmChange::Hold }).unwrap();
        assert_eq!([3000, 90_000, 91_000].map(|ms| delays.due(&cluster.state, ms).len()), [0, 0, 1]);
    }
}
