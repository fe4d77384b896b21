//! Tests of drains and preemptions in clusters whose agents move VMs.

use blixard_api::placement::{OnNodeLoss, PreemptionPolicy};
use blixard_api::vm::{Desired, Phase, VmSpec};

use super::tests::{due, make};
use super::*;
use crate::drain::{Drain, Stay, Way};
use crate::state::moves::{MoveCommand, MoveFailure, MoveMethod, MovePhase, MoveRecord, NewMove, Subject};
use crate::state::testing::{Cluster, create_with_volume, id, mobile};
use crate::state::{Departure, MemberCommand, NodeChange, Observed, VolumeCommand};

/// A cluster with its leader's memory and clock.
struct Scene {
    cluster: Cluster,
    memory: Memory,
    now_ms: u64,
    /// VMs whose VMMs cannot move them live.
    old: BTreeSet<VmId>,
}

impl Scene {
    fn new(nodes: u64) -> Self {
        let mut cluster = super::tests::cluster(nodes);
        (1..=nodes).for_each(|node| drop(cluster.run(mobile(NodeId(node))).unwrap()));
        Self { cluster, memory: Memory::default(), now_ms: 0, old: BTreeSet::new() }
    }

    fn vm(&self, number: u128) -> Arc<VmRecord> {
        self.cluster.state.vm(id(number)).unwrap().clone()
    }

    fn run(&mut self, command: impl Into<Command>) {
        self.cluster.run(command.into()).unwrap();
    }

    fn start(&mut self, number: u128, node: NodeId, edit: impl FnOnce(&mut VmSpec)) {
        make(&mut self.cluster, number, node, false, edit).unwrap();
        self.agents();
    }

    fn drain(&mut self, node: NodeId) {
        self.run(Command::Node { node, change: NodeChange::Drain { grace_ms: 7 } });
    }

    /// Lets the agents create volumes, and start and stop VMs.
    fn agents(&mut self) {
        let volumes: Vec<_> = self.cluster.state.volumes_of("default".into(), None).cloned().collect();
        for (id, node) in volumes.iter().filter(|it| !it.exists).filter_map(|it| Some((it.id, it.node?))) {
            self.run(Command::Volume(VolumeCommand::Report { id, node, exists: true, problem: None }));
        }
        for vm in self.cluster.state.vms().filter(|vm| vm.has_node()).cloned().collect::<Vec<_>>() {
            let runs = vm.desired == Desired::Running && vm.upkeep.leaving.is_none();
            let (phase, can_migrate) =
                (if runs { Phase::Running } else { Phase::Stopped }, !self.old.contains(&vm.id));
            let observed = Box::new(Observed { phase, can_migrate, ..Observed::nothing(vm.start) });
            self.run(Command::RecordReport { id: vm.id, node: vm.node, epoch: vm.epoch, observed });
            if vm.halted_since() > 0 {
                self.run(change(&vm, VmChange::Released));
            }
        }
    }

    /// One round of the leader after this time, of which the state must accept each command. Returns the
    /// moves that can still fail.
    fn round(&mut self, after_ms: u64) -> Vec<Arc<MoveRecord>> {
        self.now_ms += after_ms;
        due(&self.cluster.state, &mut self.memory, self.now_ms)
            .into_iter()
            .for_each(|command| self.run(command));
        self.cluster.state.unfinished_moves().filter(|it| it.is_before_handover()).cloned().collect()
    }

    fn only_move(&mut self, after_ms: u64) -> Arc<MoveRecord> {
        let [only] = self.round(after_ms).try_into().unwrap();
        only
    }

    fn finish(&mut self, id: MoveId) {
        self.agents();
        self.run(MoveCommand::HandOver { id });
        self.run(MoveCommand::Arrived { id });
        self.run(MoveCommand::Cleaned { id });
        self.agents();
    }

    /// Lets a move fail, and checks that no other follows at once.
    fn fail(&mut self, id: MoveId, kind: MoveFailure) {
        self.run(MoveCommand::Fail { id, reason: "it broke".into(), kind });
        self.agents();
        assert_eq!(self.round(0), []);
    }

    /// Completes all moves that the leader begins. Returns their names and methods, round by round.
    fn settle(&mut self) -> Vec<Vec<(String, MoveMethod)>> {
        let mut rounds = Vec::new();
        loop {
            let mut moves = self.round(100);
            if moves.is_empty() {
                return rounds;
            }
            assert_eq!(self.round(100), moves, "no further move begins meanwhile");
            moves.sort_by_key(|it| it.revision);
            rounds.push(moves.iter().map(|it| (it.name.clone(), it.group.method)).collect());
            moves.iter().for_each(|it| self.finish(it.id));
        }
    }

    /// What a drain of node 1 does with each of its VMs.
    fn plan(&self) -> Vec<Result<Way, Stay>> {
        let (mut drain, vms) = Drain::of(&self.cluster.state, &[1].map(NodeId).into(), BTreeSet::new());
        drain.explains = true;
        vms.into_iter().map(|vm| drain.vm(vm)).collect()
    }
}

fn named(moves: &[(&str, MoveMethod)]) -> Vec<(String, MoveMethod)> {
    moves.iter().map(|(name, method)| ((*name).to_owned(), *method)).collect()
}

#[test]
fn a_drain_moves_everything_with_its_data_two_at_a_time_and_running_vms_first() {
    use MoveMethod::{Idle, Live, Restart};
    let mut scene = Scene::new(3);
    scene.old.insert(id(3));
    scene.start(1, NodeId(1), |_| ());
    scene.start(2, NodeId(1), |spec| spec.placement.on_node_loss = OnNodeLoss::Wait);
    scene.start(3, NodeId(1), |_| ());
    scene.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None });
    scene.agents();
    scene.run(create_with_volume(4, "v4"));
    scene.agents();
    scene.drain(NodeId(1));
    assert_eq!(
        scene.settle(),
        [named(&[("v2", Live), ("v3", Restart)]), named(&[("v4", Live), ("v1", Idle)])]
    );
    let state = &scene.cluster.state;
    assert_eq!((state.vm_count_on(NodeId(1)), state.volumes_on(NodeId(1)).count()), (0, 0));
    assert!(state.vms().all(|vm| vm.has_volume));
    assert_eq!([1, 2, 3, 4].map(|number| scene.vm(number).start), [1, 1, 2, 1]);
}

#[test]
fn a_drain_moves_a_volume_that_no_vm_uses() {
    let mut scene = Scene::new(2);
    scene.run(create_with_volume(1, "v1"));
    scene.agents();
    scene.run(Command::DeleteVm { id: id(1), force: true, if_generation: None });
    scene.run(Command::ForgetVm { id: id(1), epoch: 1 });
    scene.drain(NodeId(1));
    assert_eq!(scene.settle(), [named(&[("data", MoveMethod::Idle)])]);
    assert_eq!(scene.cluster.state.volumes_on(NodeId(2)).count(), 1);
}

#[test]
fn the_plan_of_a_drain_counts_the_room_and_the_groups_of_all_its_vms() {
    let mut scene = Scene::new(2);
    scene.start(1, NodeId(1), |spec| {
        (spec.memory_mib, spec.placement.anti_affinity) = (128, vec!["db:node".parse().unwrap()])
    });
    scene.start(2, NodeId(2), |spec| {
        (spec.memory_mib, spec.placement.anti_affinity) = (128, vec!["db:node".parse().unwrap()])
    });
    scene.start(3, NodeId(2), |spec| spec.memory_mib = 256);
    scene.start(4, NodeId(1), |spec| spec.memory_mib = 384);
    scene.start(5, NodeId(1), |spec| spec.memory_mib = 384);
    let plan = scene.plan();
    assert!(
        matches!(&plan[..], [Err(Stay::NoRoom(why)), Ok(_), Err(Stay::NoRoom(_))] if why.contains("anti-affinity")),
        "{plan:?}"
    );
    scene.drain(NodeId(1));
    assert_eq!(scene.settle(), [named(&[("v4", MoveMethod::Live)])]);
    assert!(scene.cluster.state.vms().all(|vm| vm.start == 1 && vm.upkeep.leaving.is_none()));
}

#[test]
fn a_drained_vm_does_not_keep_itself_out_of_its_zone() {
    let mut scene = Scene::new(2);
    scene.start(1, NodeId(1), |spec| spec.placement.anti_affinity = vec!["web:zone".parse().unwrap()]);
    scene.drain(NodeId(1));
    assert_eq!(scene.only_move(0).to, NodeId(2));
}

#[test]
fn a_drain_waits_until_its_node_and_one_target_have_heard_from_their_agents() {
    let mut scene = Scene::new(1);
    scene.cluster = super::tests::cluster(2);
    scene.start(1, NodeId(1), |_| ());
    scene.drain(NodeId(1));
    for node in (1..=2).map(NodeId) {
        let name = scene.cluster.state.node(node).unwrap().name.clone();
        assert_eq!(scene.plan(), [Err(Stay::Unreported(name))]);
        assert_eq!(scene.round(0), []);
        scene.run(mobile(node));
    }
    assert_eq!(scene.only_move(0).to, NodeId(2));
}

#[test]
fn a_failed_move_is_retried_after_growing_pauses_until_the_limit_and_again_by_a_new_drain() {
    let mut scene = Scene::new(3);
    scene.start(1, NodeId(1), |_| ());
    scene.drain(NodeId(1));
    let mut last = scene.only_move(0);
    for pause_ms in [5_000, 10_000, 20_000, 40_000] {
        scene.fail(last.id, MoveFailure::Other);
        assert_eq!(scene.round(pause_ms - 1), []);
        let next = scene.only_move(1);
        assert_eq!(next.group.method, MoveMethod::Live);
        assert!(pause_ms > 5_000 || next.to != last.to);
        last = next;
    }
    scene.fail(last.id, MoveFailure::Other);
    assert_eq!(scene.round(86_400_000), []);
    assert_eq!(scene.plan(), [Err(Stay::GivenUp("it broke".into()))]);
    scene.drain(NodeId(1));
    scene.only_move(0);
}

#[test]
fn a_vm_is_restarted_only_when_no_target_takes_it_live_or_it_does_not_converge() {
    use MoveFailure::{Incompatible, NoRoom, NotConverging};
    for (kinds, restarts_on) in [
        (&[Incompatible, Incompatible][..], Some(2)),
        (&[NoRoom, Incompatible], Some(3)),
        (&[NotConverging], Some(2)),
        (&[NoRoom, NoRoom], None),
    ] {
        let mut scene = Scene::new(3);
        scene.start(1, NodeId(1), |_| ());
        scene.drain(NodeId(1));
        for (to, kind) in (2..).zip(kinds) {
            let live = scene.only_move(5_000);
            assert_eq!((live.group.method, live.to), (MoveMethod::Live, NodeId(to)), "{kinds:?}");
            scene.fail(live.id, *kind);
        }
        let last = scene.round(5_000).pop().map(|it| (it.group.method, it.to));
        assert_eq!(last, restarts_on.map(|to| (MoveMethod::Restart, NodeId(to))), "{kinds:?}");
        assert_eq!(scene.vm(1).upkeep.leaving.map(|it| it.grace_ms), restarts_on.map(|_| 7));
    }
}

#[test]
fn a_vm_is_not_restarted_while_a_node_that_may_take_it_live_is_silent() {
    let mut scene = Scene::new(3);
    scene.start(1, NodeId(1), |_| ());
    scene.drain(NodeId(1));
    let first = scene.only_move(0);
    scene.fail(first.id, MoveFailure::Incompatible);
    scene.run(Command::Node { node: NodeId(3), change: NodeChange::Suspect });
    assert_eq!(scene.round(5_000), []);
    scene.run(Command::Node { node: NodeId(3), change: NodeChange::Clear });
    assert_eq!(scene.only_move(0).group.method, MoveMethod::Live);
}

#[test]
fn a_cancelled_move_is_retried_only_after_minutes() {
    let mut scene = Scene::new(2);
    scene.start(1, NodeId(1), |_| ());
    scene.drain(NodeId(1));
    let first = scene.only_move(0);
    scene.fail(first.id, MoveFailure::Cancelled);
    assert_eq!(scene.round(299_999), []);
    scene.only_move(1);
}

#[test]
fn an_uncordon_ends_the_moves_of_the_drain_and_no_move_goes_on_to_a_drained_node() {
    let mut scene = Scene::new(3);
    scene.old.insert(id(2));
    (1..=2).for_each(|number| scene.start(number, NodeId(1), |_| ()));
    scene.start(3, NodeId(2), |_| ());
    scene.run(MoveCommand::Begin(NewMove::new(
        MoveId::from_untyped(id(90)),
        "default".into(),
        Subject::Vm(id(3)),
        NodeId(1),
    )));
    scene.drain(NodeId(1));
    assert_eq!(scene.round(0).len(), 2);
    assert_eq!(
        scene.cluster.state.move_record(MoveId::from_untyped(id(90))).unwrap().phase,
        MovePhase::Failed
    );
    scene.run(Command::Member(Box::new(MemberCommand::Cordon { node: NodeId(1), cordoned: false })));
    assert_eq!(scene.round(0), []);
    scene.agents();
    assert_eq!(
        [1, 2].map(|number| scene.vm(number)).map(|vm| (vm.node, vm.observed.phase)),
        [(NodeId(1), Phase::Running); 2]
    );
}

#[test]
fn two_replicas_of_a_service_are_not_restarted_together() {
    let mut scene = Scene::new(2);
    scene.old.extend([id(1), id(2)]);
    scene.run(crate::state::testing::service("default", "web", &["80"]));
    (1..=2).for_each(|number| {
        scene.start(number, NodeId(1), |spec| spec.labels = [("app".into(), "web".into())].into())
    });
    scene.drain(NodeId(1));
    assert_eq!(scene.only_move(0).group.method, MoveMethod::Restart);
    assert!(scene.vm(1).upkeep.withdrawal.is_some() && scene.vm(2).upkeep.leaving.is_none());
    scene.only_move(100);
}

#[test]
fn a_drain_waits_for_a_vm_that_is_starting_but_not_for_ever() {
    let mut scene = Scene::new(2);
    make(&mut scene.cluster, 1, NodeId(1), false, |_| ()).unwrap();
    scene.drain(NodeId(1));
    assert_eq!(scene.round(0), []);
    assert!(scene.plan()[0].as_ref().is_err_and(Stay::passes));
    assert_eq!(scene.only_move(300_000).group.method, MoveMethod::Restart);
}

/// Node 1 is full of VMs 1 and 2, node 2 has this much free memory, and VM 9 needs all of node 1.
fn preempting(free_mib: u32) -> Scene {
    let mut scene = Scene::new(2);
    (1..=2).for_each(|number| {
        scene.start(number, NodeId(1), |spec| (spec.memory_mib, spec.placement.priority) = (384, 100))
    });
    scene.start(3, NodeId(2), |spec| (spec.memory_mib, spec.placement.priority) = (1024 - free_mib, 950));
    let important = |spec: &mut VmSpec| {
        (spec.memory_mib, spec.placement.priority) = (1024, 900);
        spec.placement.preemption.policy = PreemptionPolicy::LowerPriority;
    };
    make(&mut scene.cluster, 9, NodeId(1), true, important).unwrap();
    scene
}

#[test]
fn victims_move_live_and_their_room_is_kept_for_the_important_vm() {
    let mut scene = preempting(768);
    let moves = scene.round(0);
    assert_eq!(moves.len(), 2);
    scene.finish(moves[0].id);
    assert_eq!(scene.round(100).len(), 1);
    assert!(make(&mut scene.cluster, 5, NodeId(1), false, |spec| spec.placement.priority = 899).is_err());
    scene.finish(moves[1].id);
    scene.round(100);
    assert_eq!(
        [1, 2, 9].map(|number| scene.vm(number)).map(|vm| (vm.node, vm.has_node())),
        [(NodeId(2), true), (NodeId(2), true), (NodeId(1), true)]
    );
    assert_eq!([1, 2].map(|number| scene.vm(number).start), [1, 1]);
}

#[test]
fn a_victim_is_stopped_if_no_node_has_room_or_its_move_fails_or_takes_too_long() {
    for fails in [false, true] {
        let mut scene = preempting(384);
        let is_stopped = |scene: &Scene, number| {
            scene.vm(number).upkeep.leaving.map(|it| it.why) == Some(Departure::Preempted)
        };
        let moving = scene.only_move(0);
        assert!(!is_stopped(&scene, 1) && is_stopped(&scene, 2));
        scene.only_move(0);
        if fails {
            scene.run(MoveCommand::Fail {
                id: moving.id,
                reason: "it broke".into(),
                kind: MoveFailure::Other,
            });
        } else {
            scene.only_move(victims::MOVE_MS_MAX - 1);
            assert_eq!(scene.round(1), []);
        }
        assert_eq!(scene.round(0), []);
        assert!(is_stopped(&scene, 1));
        scene.agents();
        scene.round(0);
        assert!(scene.vm(9).has_node());
    }
}
