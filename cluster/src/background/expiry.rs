//! The leader removes or suspends VMs whose time to live has ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::expiry::ExpiryAction;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::propose;
use crate::hooks::Hooks;
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::raft::Consensus;
use crate::state::vm::attention::Attention;
use crate::state::vm::expiry::Deadline;
use crate::state::{Command, State, VmChange, VmRecord};

/// Time between two rounds.
const ROUND: Duration = Duration::from_millis(500);
/// Most expiries of one round.
const COMMANDS_MAX: usize = 256;
/// Most VMs whose hooks run at once. Requests need the other places for hooks.
const ASKED_MAX: usize = 8;
/// Pause before the hooks are asked again about the same VM, in milliseconds.
const ASK_AGAIN_MS: u64 = 60_000;
/// After a longer gap between two rounds this node has not led, has had no majority, or its clock has jumped.
const GAP_MS_MAX: u64 = 5000;
/// Time that clients have after such a gap to renew their VMs, unless their time to live is shorter.
const GRACE_MS: u64 = 60_000;

/// How long clients have been able to renew their VMs. Pure; all times are milliseconds of Unix time.
#[derive(Debug, Default)]
struct Rounds {
    last_ms: u64,
    /// The earliest end of each deadline by this node's clock. The deadline itself has the time of the node
    /// that took the request, whose clock may be behind.
    earliest: BTreeMap<VmId, (Deadline, u64)>,
}

impl Rounds {
    /// Notes a round at this moment, and returns the VMs that have expired.
    fn due(&mut self, state: &State, now_ms: u64) -> Vec<Arc<VmRecord>> {
        let follows_gap = now_ms.abs_diff(std::mem::replace(&mut self.last_ms, now_ms)) > GAP_MS_MAX;
        let (known, mut due) = (std::mem::take(&mut self.earliest), Vec::new());
        for vm in state.vms_needing(Attention::Deadline) {
            let (Some(expiry), Some(deadline)) = (vm.spec.expiry, vm.deadline) else { continue };
            let earliest_ms = match known.get(&vm.id) {
                _ if follows_gap => now_ms.saturating_add(expiry.ttl_ms.min(GRACE_MS)),
                Some((seen, earliest_ms)) if *seen == deadline => *earliest_ms,
                _ => now_ms.saturating_add(expiry.ttl_ms),
            };
            self.earliest.insert(vm.id, (deadline, earliest_ms));
            if state.expires_at_ms(vm).is_some_and(|at_ms| at_ms.max(earliest_ms) <= now_ms)
                && state.can_expire(vm)
            {
                due.push(Arc::clone(vm));
            }
        }
        due
    }
}

/// Does this work while this node leads, until `stop`.
pub async fn run(consensus: Consensus, hooks: Arc<Hooks>, stop: CancellationToken) {
    stop.run_until_cancelled(work(&consensus, &hooks)).await;
}

async fn work(consensus: &Consensus, hooks: &Arc<Hooks>) {
    let mut rounds = Rounds::default();
    // Hooks run beside the rounds, so that a slow one does not delay projects without hooks.
    let mut asking: JoinSet<Option<Command>> = JoinSet::new();
    let mut asked_at_ms: BTreeMap<VmId, u64> = BTreeMap::new();
    loop {
        consensus.clock().beat(ROUND).await;
        let answers = std::iter::from_fn(|| asking.try_join_next());
        let mut commands: Vec<Command> = answers.filter_map(|answer| answer.ok().flatten()).collect();
        if !consensus.leads() {
            continue;
        }
        // Without a majority no client can renew, but a proposal would take effect when the voters are back.
        let has_deadlines = consensus.replica().state().vms_needing(Attention::Deadline).next().is_some();
        if has_deadlines && consensus.linearize().await.is_err() {
            continue;
        }
        let now_ms = consensus.clock().now_ms();
        asked_at_ms.retain(|_, at_ms| now_ms.abs_diff(*at_ms) < ASK_AGAIN_MS);
        let due = rounds.due(&consensus.replica().state(), now_ms);
        for vm in due {
            let (Some(expiry), Some(deadline)) = (vm.spec.expiry, vm.deadline) else { continue };
            let expire = Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Expire(deadline) };
            if expiry.action != ExpiryAction::Remove || !hooks.any(Event::BeforeDelete, &vm.project) {
                commands.push(expire);
            } else if asking.len() < ASKED_MAX && !asked_at_ms.contains_key(&vm.id) {
                asked_at_ms.insert(vm.id, now_ms);
                let hooks = Arc::clone(hooks);
                asking.spawn(async move {
                    let answer = hooks.before(Event::BeforeDelete, || Subject::vm(&vm), &vm.project).await;
                    answer.is_ok().then_some(expire)
                });
            }
        }
        commands.retain(|command| consensus.replica().state().check_recovery(command).is_ok());
        commands.truncate(COMMANDS_MAX);
        propose(consensus, commands).await;
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::expiry::Expiry;

    use super::*;
    use crate::state::testing::{Cluster, create, id};

    #[test]
    fn after_a_gap_between_rounds_clients_get_their_time_to_live_or_a_minute_to_renew() {
        for (ttl_ms, grace_ms) in [(10_000, 10_000), (600_000, GRACE_MS)] {
            let (mut cluster, mut command) = (Cluster::new(16), create(1, "a"));
            let Command::CreateVm { spec, .. } = &mut command else { panic!() };
            spec.expiry = Some(Expiry { ttl_ms, action: ExpiryAction::Remove });
            cluster.run(command).unwrap();
            let state = &cluster.state;
            let at_ms = state.expires_at_ms(state.vm(id(1)).unwrap()).unwrap();
            let first_due = |from_ms: u64| {
                let mut rounds = Rounds::default();
                (from_ms..).step_by(1000).find(|ms| !rounds.due(state, *ms).is_empty()).unwrap()
            };
            assert_eq!(first_due(at_ms - ttl_ms), at_ms);
            assert_eq!(first_due(at_ms + 3_600_000), at_ms + 3_600_000 + grace_ms);
        }
    }

    #[test]
    fn a_vm_gets_its_whole_time_if_the_clock_of_the_node_that_created_it_is_behind() {
        let (mut cluster, mut command, mut rounds) = (Cluster::new(16), create(1, "a"), Rounds::default());
        let Command::CreateVm { spec, .. } = &mut command else { panic!() };
        spec.expiry = Some(Expiry { ttl_ms: 90_000, action: ExpiryAction::Remove });
        let before = cluster.state.clone();
        cluster.run(command).unwrap();
        let created_ms = cluster.state.vm(id(1)).unwrap().created_at_ms + 300_000;
        for ms in (created_ms - 100_000..created_ms).step_by(1000) {
            rounds.due(&before, ms);
        }
        let due_ms = (created_ms..).step_by(1000).find(|ms| !rounds.due(&cluster.state, *ms).is_empty());
        assert_eq!(due_ms, Some(created_ms + 90_000));
    }
}
