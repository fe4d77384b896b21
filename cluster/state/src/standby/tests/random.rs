//! Seeded sequences over the real `apply`: of late entries, crashes and leases, and of users' commands.

use std::collections::VecDeque;

use blixard_agent_api::standby::VmStandby;
use blixard_api::vm::Phase;

use super::{A, B, C, new_vm, protected, three_hosts};
use crate::moves::{MoveCommand, MovePhase, NewMove, Subject};
use crate::standby::{StandbyChange, StandbyCommand, StandbyId, StandbyRecord, StandbyState};
use crate::testing::{Cluster, id, move_id, stopped, volume_id};
use crate::{Command, NodeChange, NodeStatus, VmChange, VolumeCommand};

/// The bound in ticks.
const BOUND: u64 = 2;

struct Dice(u64);

impl Dice {
    /// Knuth's linear congruential generator, of which only the high bits are good.
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % end
    }
}

/// The writes that a copy lacks: the ticks of the oldest and of the newest.
type Span = Option<(u64, u64)>;

fn with_write(span: Span, now: u64) -> Span {
    Some((span.map_or(now, |(oldest, _)| oldest), now))
}

/// The source with its VMM, and the network between it and the log.
struct Source {
    /// Breaks a rule: the VMM disarms when `Behind` is proposed.
    is_hasty: bool,
    now: u64,
    copy: StandbyId,
    /// Its plan with the generation, and those on their way.
    plan: (u64, VmStandby),
    plans: VecDeque<(u64, VmStandby)>,
    proposals: Vec<Command>,
    has_lease: bool,
    runs: bool,
    armed: Option<u64>,
    lacking: Span,
    /// What the copy will lack once the cut under way is confirmed.
    cutting: Option<Span>,
}

fn planned(cluster: &Cluster) -> Option<(u64, VmStandby)> {
    let plan = cluster.plan(A);
    Some((plan.generation.0, plan.vms.first()?.standby?))
}

impl Source {
    fn is_late(&self) -> bool {
        self.lacking.is_some_and(|(oldest, _)| self.now - oldest > BOUND)
    }

    fn propose(&mut self, change: StandbyChange) {
        let (id, claim) = (self.copy, self.plan.1.claim);
        let command = Command::Standby(StandbyCommand::Change { id, claim, change });
        if !self.proposals.contains(&command) {
            self.proposals.push(command);
        }
    }

    fn step(&mut self, cluster: &mut Cluster, step: Step, dice: &mut Dice) {
        let node = cluster.state.node(A).unwrap().clone();
        let is_up = node.offer.status == NodeStatus::Up;
        match step {
            Step::Tick => self.now += 1,
            Step::Learn => self.plan = self.plans.pop_front().unwrap_or(self.plan),
            Step::Commit if !self.proposals.is_empty() => {
                drop(cluster.run(self.proposals.swap_remove(dice.below(self.proposals.len()))));
            }
            Step::Renew => self.has_lease |= is_up && self.plan.0 >= node.lease_generation,
            Step::Expire => self.has_lease = false,
            Step::Down if is_up && !self.has_lease => drop(cluster.lose(A)),
            Step::Return if !is_up => cluster.node(A, NodeChange::Clear),
            Step::Recover => {
                let copy = cluster.copy(1);
                let recovered = copy.change(StandbyChange::Recovered { cut: 7, at_ms: 1 });
                self.proposals.extend((copy.state == StandbyState::Promoting).then_some(recovered));
            }
            Step::Start if !self.runs && self.has_lease => {
                cluster.report(1, Phase::Failed);
                cluster.run(Command::StartVm { id: id(1), if_generation: None }).unwrap();
                (self.plan, self.runs) = (planned(cluster).unwrap(), true);
                self.plans.clear();
            }
            _ if !self.runs => {}
            Step::Write if self.has_lease && (self.armed.is_none() || !self.is_late()) => {
                self.lacking = with_write(self.lacking, self.now);
                self.cutting = self.cutting.map(|later| with_write(later, self.now));
            }
            Step::Cut => self.cutting = Some(None),
            Step::Confirm => self.lacking = self.cutting.take().unwrap_or(self.lacking),
            Step::Behind if self.armed.is_some() => {
                self.propose(StandbyChange::Behind { reason: "slow".into() });
                self.armed = self.armed.filter(|_| !self.is_hasty);
            }
            Step::Disarm => self.armed = self.armed.filter(|armed| *armed >= self.plan.1.claim),
            Step::Current if !self.plan.1.is_current && !self.is_late() => {
                self.armed = Some(self.plan.1.claim);
                self.propose(StandbyChange::Current { cut: 7 });
            }
            Step::Crash => (self.runs, self.armed, self.cutting) = (false, None, None),
            _ => {}
        }
        let newest = self.plans.back().unwrap_or(&self.plan).0;
        if cluster.state.node(A).unwrap().plan_generation > newest {
            self.plans.extend(planned(cluster));
        }
    }
}

#[derive(Clone, Copy)]
enum Step {
    Tick,
    Write,
    Cut,
    Confirm,
    Behind,
    Current,
    Commit,
    Learn,
    Disarm,
    Crash,
    Start,
    Expire,
    Renew,
    Down,
    Return,
    Recover,
}

/// Each sequence has its own weights, so that in some the entries are very late, and in others the cuts.
fn weighted_steps(dice: &mut Dice) -> Vec<Step> {
    use Step::*;
    let usual = [Tick, Write, Current, Learn, Disarm, Start, Renew, Return].map(|step| (step, [2, 4, 8]));
    let unsure = [Cut, Confirm, Commit].map(|step| (step, [0, 1, 8]));
    let rare = [Behind, Crash, Expire, Down, Recover].map(|step| (step, [0, 1, 2]));
    let all = usual.into_iter().chain(unsure).chain(rare);
    all.flat_map(|(step, weights)| std::iter::repeat_n(step, weights[dice.below(3)])).collect()
}

/// The ticks that the writes span which the failover of a sequence loses; `None` if it has none.
fn loss(seed: u64, is_hasty: bool) -> Option<u64> {
    let (mut cluster, mut dice) = (protected(), Dice(seed));
    let plan = planned(&cluster).unwrap();
    let mut source = Source {
        is_hasty,
        now: 0,
        copy: cluster.copy(1).id,
        plan,
        plans: VecDeque::new(),
        proposals: Vec::new(),
        has_lease: true,
        runs: true,
        armed: Some(plan.1.claim),
        lacking: None,
        cutting: None,
    };
    let choice = weighted_steps(&mut dice);
    let steps: Vec<Step> = (0..150).map(|_| choice[dice.below(choice.len())]).collect();
    // The host is lost at the end of each sequence, if not before.
    for step in steps.into_iter().chain([Step::Expire, Step::Down, Step::Recover]).chain([Step::Commit; 4]) {
        source.step(&mut cluster, step, &mut dice);
        if cluster.state.vm(id(1)).unwrap().node == B {
            let needed = cluster.state.node(A).unwrap().lease_generation;
            let mut plans = source.plans.iter().chain([&source.plan]);
            assert!(!source.has_lease && plans.all(|it| it.0 < needed), "seed {seed}: it could run twice");
            return Some(source.lacking.map_or(0, |(oldest, newest)| newest - oldest));
        }
    }
    None
}

#[test]
fn an_automatic_failover_loses_at_most_the_bound_and_the_vm_runs_once() {
    let losses: Vec<(u64, u64)> = (0..60).filter_map(|seed| Some((seed, loss(seed, false)?))).collect();
    assert!(losses.len() > 10 && losses.iter().any(|(_, ticks)| *ticks == BOUND), "{losses:?}");
    assert_eq!(losses.iter().find(|(_, ticks)| *ticks > BOUND), None);
}

#[test]
fn the_same_sequences_find_a_vmm_that_disarms_before_the_entry() {
    assert!((0..60).any(|seed| loss(seed, true).is_some_and(|ticks| ticks > BOUND)));
}

/// `apply` checks the invariants after each command, and the test cluster the plans.
#[test]
fn groups_follow_any_sequence_of_commands() {
    let mut failovers = 0;
    for seed in 0..12 {
        let (mut cluster, mut dice) = (three_hosts(), Dice(seed));
        for step in 0..150 {
            let number = [1, 2, 3][dice.below(3)];
            let node = [A, B, C][dice.below(3)];
            let Some(vm) = cluster.state.vm(id(number)).cloned() else {
                let volumes: [&[&str]; 4] = [&[], &["a"], &["b"], &["a", "b"]];
                let new = new_vm(number, [None, Some(5000)][dice.below(2)], volumes[dice.below(4)]);
                drop(cluster.run(if dice.below(3) == 0 { stopped(new) } else { new }));
                continue;
            };
            let (id, epoch, copy) = (vm.id, vm.epoch, cluster.state.standby_of(vm.id).cloned());
            let change = |change| copy.as_ref().map(|copy| copy.change(change));
            let command = match dice.below(22) {
                0 => Some(Command::StartVm { id, if_generation: None }),
                1 => Some(Command::StopVm { id, grace_ms: 0, if_generation: None }),
                2 if vm.desired == blixard_api::vm::Desired::Gone => Some(Command::ForgetVm { id, epoch }),
                2 => Some(Command::DeleteVm { id, force: true, if_generation: None }),
                3 => Some(Command::Vm { id, epoch, change: VmChange::Place { node } }),
                4 => Some(Command::Node { node: vm.node, change: NodeChange::ForceDown }),
                5 | 6 => Some(Command::Node { node, change: NodeChange::Clear }),
                7 => change(StandbyChange::Assign { node }),
                8 | 9 | 19 if copy.is_some() && vm.start > 0 => {
                    cluster.report(number, Phase::Running);
                    let assign = |copy: &StandbyRecord| {
                        let node =
                            cluster.state.node_for_standby(copy).ok().filter(|_| copy.node.is_none())?;
                        Some(copy.change(StandbyChange::Assign { node }))
                    };
                    drop(assign(&cluster.copy(number)).map(|command| cluster.run(command)));
                    Some(cluster.copy(number).change(StandbyChange::Current { cut: 7 }))
                }
                10 => change(StandbyChange::Promote),
                11 | 12 => change(StandbyChange::Recovered { cut: 7, at_ms: 1 }),
                13 => {
                    drop(
                        cluster.update(number, |spec| spec.standby_ms = Some([0, 3000, 9000][dice.below(3)])),
                    );
                    None
                }
                14 => {
                    let new = NewMove::new(move_id(100 + step), &vm.project, Subject::Vm(id), node);
                    Some(Command::Move(MoveCommand::Begin(NewMove { may_restart: true, ..new })))
                }
                15 | 16 => cluster.state.unfinished_moves().next().map(|it| {
                    Command::Move(match it.phase {
                        MovePhase::HandedOver => MoveCommand::Arrived { id: it.id },
                        MovePhase::Cleaning => MoveCommand::Cleaned { id: it.id },
                        _ => MoveCommand::HandOver { id: it.id },
                    })
                }),
                17 => {
                    let change = [vm.preemption(0), VmChange::Released][dice.below(2)].clone();
                    Some(Command::Vm { id, epoch, change })
                }
                18 => {
                    let new = serde_json::json!({ "id": volume_id(300 + step), "project": "default", "name": "a",
                        "node": vm.node, "replace": true });
                    let is_here = cluster
                        .state
                        .volume_named(&vm.project, "a")
                        .is_some_and(|it| it.node == Some(vm.node));
                    is_here
                        .then(|| Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap())))
                }
                _ if vm.start > 0 => {
                    cluster.report(number, [Phase::Running, Phase::Running, Phase::Stopped][dice.below(3)]);
                    None
                }
                _ => None,
            };
            let plans = [A, B, C].map(|node| cluster.plan(node));
            drop(command.map(|command| cluster.run(command)));
            for (before, now) in plans.into_iter().zip([A, B, C].map(|node| cluster.plan(node))) {
                assert!(
                    before.generation < now.generation || before == now,
                    "seed {seed}: {before:?} {now:?}"
                );
            }
            let now =
                cluster.state.vm(id).filter(|now| now.node != vm.node && vm.has_volume && copy.is_some());
            if let Some(now) = now {
                assert!(
                    now.has_volume && (now.failover().is_some() || now.moved().is_some()),
                    "seed {seed}: it has moved without its disk"
                );
                failovers += usize::from(now.failover().is_some());
            }
        }
    }
    assert!(failovers > 0);
}
