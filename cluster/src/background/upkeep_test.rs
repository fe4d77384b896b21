//! Tests of the leader's own work, which run it until nothing is left to do.

use blixard_api::attachments::Mount;
use blixard_api::health::{Health, HealthState};
use blixard_api::placement::{OnNodeLoss, Preemption, PreemptionPolicy, Restart, RestartWhen};
use blixard_api::vm::{Phase, VmSpec};

use super::*;
use crate::growth::assert_linear;
use crate::state::testing::{Cluster, create, id, storage};
use crate::state::{Capacity, Departure, Leaving, NodeChange, Observed, Outcome};

fn capacity() -> Capacity {
    Capacity { cpus: 8, memory_mib: 1024, disk_mib: 100_000, arch: Default::default() }
}

pub(super) fn cluster(nodes: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(16, nodes);
    for node in (1..=nodes).map(NodeId) {
        cluster.run(Command::Node { node, change: NodeChange::Capacity(capacity()) }).unwrap();
        cluster.run(Command::Node { node, change: NodeChange::Leased(true) }).unwrap();
    }
    cluster
}

pub(super) fn make(
    cluster: &mut Cluster,
    number: u128,
    node: NodeId,
    waits: bool,
    edit: impl FnOnce(&mut VmSpec),
) -> Outcome {
    let Command::CreateVm { id, project, mut spec, .. } = create(number, "x") else { panic!() };
    edit(&mut spec);
    cluster.run(Command::CreateVm {
        id,
        project,
        name: format!("v{number}"),
        spec,
        node,
        waits,
        attachments: Box::default(),
    })
}

/// The commands of one round.
pub(super) fn due(state: &State, memory: &mut Memory, now_ms: u64) -> Vec<Command> {
    Round::of(state, memory, now_ms).commands(|| state)
}

/// Simulates agents that carry out their plans immediately.
fn agents(cluster: &mut Cluster) {
    let vms: Vec<Arc<VmRecord>> = cluster.state.vms().cloned().collect();
    for vm in vms {
        let (node, epoch) = (vm.node, vm.epoch);
        let up = cluster.state.node(node).unwrap().offer.status == NodeStatus::Up;
        if !up || vm.upkeep.leaving.is_some_and(|leaving| leaving.released) {
            continue;
        }
        if vm.halted_since() > 0 {
            cluster.run(change(&vm, VmChange::Released)).unwrap();
            continue;
        }
        let phase = if vm.upkeep.leaving.is_some() { Phase::Stopped } else { Phase::Running };
        if vm.observed.phase != phase && !vm.has_ended() {
            let observed = Box::new(Observed { phase, ..Observed::nothing(vm.start) });
            cluster.run(Command::RecordReport { id: vm.id, node, epoch, observed }).unwrap();
        }
    }
}

/// Lets leader and agents work until nothing changes. Returns node and phase of each VM.
fn settle(cluster: &mut Cluster) -> Vec<(u64, Phase)> {
    let mut memory = Memory::default();
    for round in 0..50 {
        let before = cluster.state.clone();
        for command in due(&cluster.state, &mut memory, round * 1000) {
            cluster.run(command).ok();
        }
        agents(cluster);
        let mut same = before.clone();
        same.advance(cluster.state.revision());
        if same == cluster.state {
            break;
        }
    }
    cluster.state.vms().map(|vm| (vm.node.0, vm.observed.phase)).collect()
}

#[test]
fn an_evicted_vm_has_its_own_grace_time_unless_another_one_is_named() {
    let grace_after = |cause: &dyn Fn(&mut Cluster) -> Outcome| {
        let mut cluster = cluster(2);
        let memory_mib = cluster.state.node(NodeId(1)).unwrap().offer.capacity.unwrap().memory_mib * 2 / 3;
        let large = |spec: &mut VmSpec| {
            (spec.memory_mib, spec.stop_grace_ms) = (memory_mib.try_into().unwrap(), Some(7))
        };
        make(&mut cluster, 1, NodeId(1), false, large).unwrap();
        settle(&mut cluster);
        cause(&mut cluster).unwrap();
        match due(&cluster.state, &mut Memory::default(), 0).as_slice() {
            [Command::Vm { change: VmChange::Evict { grace_ms, .. }, .. }] => *grace_ms,
            other => panic!("{other:?}"),
        }
    };
    let preempt = |grace_ms| {
        grace_after(&|cluster| {
            let memory_mib = cluster.state.vm(id(1)).unwrap().spec.memory_mib;
            make(cluster, 2, NodeId(1), true, |spec| {
                (spec.memory_mib, spec.placement.priority) = (memory_mib, 900);
                spec.placement.constraints = vec!["node=one".parse().unwrap()];
                spec.placement.preemption =
                    Preemption { policy: PreemptionPolicy::LowerPriority, grace_ms, within_project: false };
            })
        })
    };
    assert_eq!([Preemption::default().grace_ms, 5].map(preempt), [7, 5]);
}

#[test]
fn vms_of_a_node_that_is_down_are_placed_on_others_in_order_of_priority_while_there_is_room() {
    let mut cluster = cluster(2);
    for number in 1..=3 {
        let priority = u16::try_from(number * 100).unwrap();
        make(&mut cluster, number, NodeId(1), false, |spec| spec.placement.priority = priority).unwrap();
    }
    for number in 4..=5 {
        make(&mut cluster, number, NodeId(2), false, |_| ()).unwrap();
    }
    settle(&mut cluster);
    cluster.lose(NodeId(1)).unwrap();
    let after = settle(&mut cluster);
    let nodes: Vec<u64> = after.iter().map(|(node, _)| *node).collect();
    assert_eq!(nodes, [1, 2, 2, 2, 2], "room for two more");
    // The node comes back. Its own VM is still placed there.
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Clear }).unwrap();
    assert!(settle(&mut cluster).iter().all(|(_, phase)| *phase == Phase::Running));
}

#[test]
fn a_vm_that_waits_for_its_node_is_preempted_too() {
    let mut cluster = cluster(1);
    make(&mut cluster, 1, NodeId(1), false, |spec| {
        spec.memory_mib = 1024;
        spec.placement.priority = 0;
        spec.placement.on_node_loss = OnNodeLoss::Wait;
    })
    .unwrap();
    let important = |spec: &mut VmSpec| {
        spec.placement.priority = 1000;
        spec.placement.preemption.policy = PreemptionPolicy::LowerPriority;
    };
    make(&mut cluster, 2, NodeId(1), true, important).unwrap();
    settle(&mut cluster);
    let phases: Vec<Phase> = cluster.state.vms().map(|vm| vm.observed.phase).collect();
    assert_eq!(phases, [Phase::Pending, Phase::Running]);
}

#[test]
fn a_pending_vm_is_placed_when_the_preempted_vms_have_gone() {
    let mut cluster = cluster(1);
    for number in 1..=4 {
        make(&mut cluster, number, NodeId(1), false, |spec| spec.placement.priority = 100).unwrap();
    }
    settle(&mut cluster);
    let important = |spec: &mut VmSpec| {
        spec.memory_mib = 512;
        spec.placement.priority = 900;
        spec.placement.preemption.policy = PreemptionPolicy::LowerPriority;
    };
    make(&mut cluster, 9, NodeId(1), true, important).unwrap();
    settle(&mut cluster);
    let vm = cluster.state.vm(id(9)).unwrap();
    assert_eq!((vm.node, vm.observed.phase, vm.upkeep.leaving), (NodeId(1), Phase::Running, None));
    let waiting = cluster.state.vms().filter(|vm| vm.upkeep.leaving.is_some()).count();
    assert_eq!(waiting, 2, "its victims wait for room");
}

/// Empty nodes, and for each of them eight VMs with this much memory that wait for a node.
fn with_waiting_vms(nodes: u64, memory_mib: u32) -> State {
    let waits = |vm: &mut VmRecord| {
        std::sync::Arc::make_mut(&mut vm.spec).memory_mib = memory_mib;
        vm.upkeep.leaving = Some(Leaving { why: Departure::Waiting, grace_ms: 0, released: true });
        vm.unlisted_since = 1;
    };
    Cluster::crowded(nodes, 8, capacity(), waits).state
}

#[test]
fn thousands_of_vms_that_wait_for_room_are_not_each_tried_on_every_node() {
    // The nodes have free processors, so a search for this much memory visits all of them.
    let build = |nodes| with_waiting_vms(nodes, 1 << 20);
    assert_linear(build, |state| assert!(due(state, &mut Memory::default(), 0).is_empty()));
}

#[test]
fn one_round_places_a_limited_number_of_vms_when_there_is_room_for_thousands() {
    let commands = due(&with_waiting_vms(300, 64), &mut Memory::default(), 0);
    assert_eq!(commands.len(), COMMANDS_MAX);
    assert!(
        commands.iter().all(|command| matches!(command, Command::Vm { change: VmChange::Place { .. }, .. }))
    );
}

#[test]
fn the_emptiest_node_is_chosen_if_none_has_the_image() {
    let mut cluster = cluster(4);
    let image = crate::state::testing::blob(1).digest;
    let keepers = cluster.state.keepers(image);
    let other = (1..=4).find(|node| !keepers.contains(&NodeId(*node))).unwrap();
    for node in &keepers {
        let lacks = NodeChange::Lacks(vec![image]);
        cluster.run(Command::Node { node: *node, change: lacks }).unwrap();
    }
    make(&mut cluster, 1, NodeId(other), false, |_| ()).unwrap();
    make(&mut cluster, 2, NodeId(1), true, |_| ()).unwrap();
    settle(&mut cluster);
    let chosen = cluster.state.vm(id(2)).unwrap().node;
    assert!(keepers.contains(&chosen), "{chosen} has a VM already");
}

#[test]
fn a_failed_vm_restarts_after_growing_pauses() {
    let mut cluster = cluster(1);
    let restart = Restart { when: RestartWhen::OnFailure, ..Restart::default() };
    make(&mut cluster, 1, NodeId(1), false, |spec| spec.restart = restart).unwrap();
    let mut memory = Memory::default();
    let mut now = 0;
    for pause in [1_000, 2_000, 4_000] {
        let vm = cluster.state.vm(id(1)).unwrap();
        let observed = Box::new(Observed { phase: Phase::Failed, ..Observed::nothing(vm.start) });
        cluster.run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }).unwrap();
        assert!(due(&cluster.state, &mut memory, now).is_empty());
        assert!(due(&cluster.state, &mut memory, now + pause - 1).is_empty());
        now += pause;
        let commands = due(&cluster.state, &mut memory, now);
        assert_eq!(commands.len(), 1);
        cluster.run(commands[0].clone()).unwrap();
    }
    assert_eq!(cluster.state.vm(id(1)).unwrap().start, 4);
}

/// Reports this health of the VM in its newest start.
fn health(cluster: &mut Cluster, state: HealthState) {
    let vm = cluster.state.vm(id(1)).unwrap().clone();
    let health = Some(Health { state, output: String::new() });
    let observed = Box::new(Observed { phase: Phase::Running, health, ..Observed::nothing(vm.start) });
    cluster.run(Command::RecordReport { id: vm.id, node: vm.node, epoch: vm.epoch, observed }).unwrap();
}

fn with_check(spec: &mut VmSpec) {
    spec.restart = Restart { when: RestartWhen::OnFailure, ..Restart::default() };
    spec.health = Some(serde_json::from_str(r#"{"command":["ok"]}"#).unwrap());
}

#[test]
fn an_unhealthy_vm_restarts_after_growing_pauses_and_stays_with_its_disk() {
    let mut cluster = cluster(2);
    make(&mut cluster, 1, NodeId(1), false, with_check).unwrap();
    let mut memory = Memory::default();
    let mut now = 0;
    for pause in [1_000, 2_000, 4_000, 8_000, 16_000] {
        health(&mut cluster, HealthState::Unhealthy);
        assert!(due(&cluster.state, &mut memory, now).is_empty());
        assert!(due(&cluster.state, &mut memory, now + pause - 1).is_empty());
        now += pause;
        let commands = due(&cluster.state, &mut memory, now);
        let start = cluster.state.vm(id(1)).unwrap().start;
        assert_eq!(commands, [change(cluster.state.vm(id(1)).unwrap(), VmChange::Unhealthy { start })]);
        cluster.run(commands[0].clone()).unwrap();
    }
}

#[test]
fn a_vm_that_becomes_healthy_during_the_pause_is_not_restarted() {
    let mut cluster = cluster(1);
    make(&mut cluster, 1, NodeId(1), false, with_check).unwrap();
    let mut memory = Memory::default();
    health(&mut cluster, HealthState::Unhealthy);
    assert!(due(&cluster.state, &mut memory, 0).is_empty());
    health(&mut cluster, HealthState::Healthy);
    assert!(due(&cluster.state, &mut memory, 10_000).is_empty());
    health(&mut cluster, HealthState::Unhealthy);
    assert!(due(&cluster.state, &mut memory, 20_000).is_empty(), "its pause begins again");
}

/// Creates a VM whose disk is on a storage, and which reads this volume there.
fn make_stored(cluster: &mut Cluster, number: u128, volume: &str) {
    let mut command = create(number, &format!("v{number}"));
    let Command::CreateVm { spec, attachments, .. } = &mut command else { panic!() };
    spec.storage = Some("ceph".into());
    let (volume, path) = (volume.to_owned(), "/data".to_owned());
    attachments.mounts = vec![Mount { volume, path, read_only: true, ..Mount::default() }];
    cluster.run(command).unwrap();
}

#[test]
fn vms_on_a_storage_go_to_nodes_that_have_it_and_readers_stay_together() {
    let mut cluster = cluster(4);
    storage(&mut cluster, "ceph", &[NodeId(1), NodeId(3), NodeId(4)]);
    for (number, volume) in [(1, "own"), (2, "common"), (3, "common")] {
        make_stored(&mut cluster, number, volume);
    }
    settle(&mut cluster);
    cluster.lose(NodeId(1)).unwrap();
    assert_eq!(settle(&mut cluster), [3, 4, 4].map(|node| (node, Phase::Running)));
    assert_eq!(cluster.state.volumes_on(NodeId(1)).count(), 0);
}

#[test]
fn a_reader_is_not_sent_to_a_node_that_lacks_another_of_its_storages() {
    let mut cluster = cluster(3);
    storage(&mut cluster, "ceph", &[NodeId(1), NodeId(2), NodeId(3)]);
    storage(&mut cluster, "fast", &[NodeId(1), NodeId(2)]);
    make_stored(&mut cluster, 1, "common");
    let mut second = create(2, "v2");
    let Command::CreateVm { spec, attachments, .. } = &mut second else { panic!() };
    spec.storage = Some("fast".into());
    attachments.mounts.clone_from(&cluster.state.vm(id(1)).unwrap().shown_attachments().mounts);
    cluster.run(second).unwrap();
    settle(&mut cluster);
    cluster.lose(NodeId(1)).unwrap();
    cluster.run(Command::Vm { id: id(1), epoch: 1, change: VmChange::Place { node: NodeId(3) } }).unwrap();
    assert_eq!(due(&cluster.state, &mut Memory::default(), 0), []);
}
