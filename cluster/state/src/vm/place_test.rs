//! Tests moves, lost nodes and restarts: chosen cases, and commands in random order.

use std::collections::BTreeMap;

use blixard_api::health::{Health, HealthState};
use blixard_api::placement::{AntiAffinity, Restart, Scope};
use blixard_api::vm::VmSpec;
use proptest::prelude::*;

use super::*;
use crate::testing::{Cluster, create, create_with_volume, id};
use crate::{Capacity, Command, NodeChange, NodePolicy, invariants};

/// A cluster of this many nodes, each with 8 processors and 1024 MiB, with numbers from 1.
fn cluster(nodes: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(16, nodes);
    let capacity = Capacity { cpus: 8, memory_mib: 1024, disk_mib: 100_000, arch: Default::default() };
    for node in (1..=nodes).map(NodeId) {
        cluster.run(node_change(node, NodeChange::Capacity(capacity))).unwrap();
        cluster.run(node_change(node, NodeChange::Leased(true))).unwrap();
    }
    cluster
}

fn node_change(node: NodeId, change: NodeChange) -> Command {
    Command::Node { node, change }
}

fn vm_change(number: u128, epoch: u64, change: VmChange) -> Command {
    Command::Vm { id: id(number), epoch, change }
}

fn create_on(number: u128, node: NodeId, edit: impl FnOnce(&mut VmSpec)) -> Command {
    let Command::CreateVm { id, project, name, mut spec, .. } = create(number, &format!("v{number}")) else {
        panic!()
    };
    edit(&mut spec);
    Command::CreateVm { id, project, name, spec, node, waits: false, attachments: Box::default() }
}

fn report(number: u128, node: NodeId, epoch: u64, start: u64, phase: Phase) -> Command {
    let guest_ready = phase == Phase::Running;
    let observed = Box::new(Observed { phase, guest_ready, ..Observed::nothing(start) });
    Command::RecordReport { id: id(number), node, epoch, observed }
}

fn listed(cluster: &Cluster, node: NodeId) -> Vec<VmId> {
    let plan = crate::plan::plan_for(&cluster.state, node).unwrap();
    plan.vms.iter().map(|vm| vm.vm).collect()
}

#[test]
fn a_vm_that_was_stopped_while_pending_does_not_hold_its_volumes_when_it_is_placed() {
    let mut cluster = Cluster::new(16);
    let mut waiting = create_with_volume(1, "one");
    if let Command::CreateVm { waits, .. } = &mut waiting {
        *waits = true;
    }
    cluster.run(waiting).unwrap();
    cluster.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }).unwrap();
    cluster.run(create_with_volume(2, "two")).unwrap();
    let first = cluster.vm(vm_change(1, 1, VmChange::Place { node: NodeId(1) }));
    assert_eq!((first.epoch, first.holds_volumes()), (2, false));
    let start = Command::StartVm { id: id(1), if_generation: None };
    assert!(matches!(cluster.run(start), Err(Refusal::Volume(_))), "the other one uses the volume");
}

#[test]
fn a_node_is_never_overcommitted_and_a_stopped_vm_frees_its_memory() {
    let mut cluster = cluster(1);
    for number in 1..=4 {
        cluster.run(create_on(number, NodeId(1), |_| ())).unwrap();
    }
    let refused = cluster.run(create_on(5, NodeId(1), |_| ()));
    assert!(matches!(refused, Err(Refusal::NoRoom { .. })), "{refused:?}");
    cluster.run(report(1, NodeId(1), 1, 1, Phase::Stopped)).unwrap();
    cluster.run(create_on(5, NodeId(1), |_| ())).unwrap();
    let again = cluster.run(Command::StartVm { id: id(1), if_generation: None });
    assert!(matches!(again, Err(Refusal::NoRoom { .. })), "{again:?}");
    let policy = NodePolicy { memory_percent: 200, ..NodePolicy::default() };
    cluster.run(node_change(NodeId(1), NodeChange::Policy(Box::new(policy)))).unwrap();
    assert!(cluster.run(Command::StartVm { id: id(1), if_generation: None }).is_ok(), "overcommitted");
}

#[test]
fn a_failed_vm_that_will_restart_keeps_its_reservation_and_is_not_preempted() {
    let again = |limit| {
        move |spec: &mut VmSpec| {
            spec.memory_mib = 1024;
            spec.restart.when = RestartWhen::Always;
            spec.restart.limit = limit;
        }
    };
    let small = |spec: &mut VmSpec| spec.placement.priority = 900;
    let mut full = cluster(1);
    full.run(create_on(1, NodeId(1), again(None))).unwrap();
    full.run(report(1, NodeId(1), 1, 1, Phase::Failed)).unwrap();
    let refused = full.run(create_on(2, NodeId(1), small));
    assert!(matches!(refused, Err(Refusal::NoRoom { .. })), "{refused:?}");
    assert!(full.state.view().node(NodeId(1)).unwrap().by_priority.is_empty(), "it cannot be preempted");
    full.run(vm_change(1, 1, VmChange::Restart { start: 1 })).unwrap();
    assert_eq!(full.state.vm(id(1)).unwrap().start, 2);
    full.run(report(1, NodeId(1), 1, 2, Phase::Running)).unwrap();
    assert_eq!(full.state.view().node(NodeId(1)).unwrap().by_priority.len(), 1);

    let mut ended = cluster(1);
    ended.run(create_on(1, NodeId(1), again(Some(0)))).unwrap();
    ended.run(report(1, NodeId(1), 1, 1, Phase::Failed)).unwrap();
    ended.run(create_on(2, NodeId(1), small)).unwrap();
}

#[test]
fn a_vm_moves_only_after_its_old_node_has_confirmed_its_end() {
    let mut cluster = cluster(2);
    cluster.run(create_on(1, NodeId(1), |_| ())).unwrap();
    cluster.run(report(1, NodeId(1), 1, 1, Phase::Running)).unwrap();
    let place = || vm_change(1, 1, VmChange::Place { node: NodeId(2) });
    assert!(matches!(cluster.run(place()), Err(Refusal::NotReleased(_))));
    cluster.run(node_change(NodeId(1), NodeChange::Drain { grace_ms: 7 })).unwrap();
    cluster.run(vm_change(1, 1, VmChange::Evict { why: Departure::Drained, grace_ms: 7 })).unwrap();
    assert_eq!(listed(&cluster, NodeId(1)), [id(1)], "it still has its grace time");
    assert!(matches!(cluster.run(place()), Err(Refusal::NotReleased(_))));
    cluster.run(report(1, NodeId(1), 1, 1, Phase::Stopped)).unwrap();
    assert_eq!(listed(&cluster, NodeId(1)), [id(1)], "it keeps its disk until it has another node");
    assert_eq!(
        cluster.state.vm(id(1)).unwrap().observed.phase,
        Phase::Pending,
        "for its user it has not ended"
    );
    assert!(matches!(cluster.run(place()), Err(Refusal::NotReleased(_))), "its node may still have it");
    cluster.run(vm_change(1, 1, VmChange::Released)).unwrap();
    let vm = cluster.vm(place());
    assert_eq!((vm.node, vm.epoch, vm.start), (NodeId(2), 2, 2));
    assert_eq!((listed(&cluster, NodeId(1)), listed(&cluster, NodeId(2))), (vec![], vec![id(1)]));
    assert!(matches!(cluster.run(place()), Err(Refusal::Epoch { now: 2 })), "it is placed only once");
    cluster.run(report(1, NodeId(1), 1, 1, Phase::Failed)).unwrap();
    assert_eq!(
        cluster.state.vm(id(1)).unwrap().observed.phase,
        Phase::Pending,
        "reports of the old node are ignored"
    );
}

#[test]
fn vms_of_a_lost_node_move_unless_they_wait_for_it_or_its_agent_enforces_no_lease() {
    let mut cluster = cluster(3);
    cluster.run(create_on(1, NodeId(2), |_| ())).unwrap();
    cluster.run(create_on(2, NodeId(2), |spec| spec.placement.on_node_loss = OnNodeLoss::Wait)).unwrap();
    let down = |suspicion| node_change(NodeId(2), NodeChange::Down { suspicion, settled: 0 });
    assert_eq!(cluster.run(down(0)), Err(Refusal::NotSuspected(NodeId(2))));
    cluster.run(node_change(NodeId(2), NodeChange::Suspect)).unwrap();
    let before = cluster.state.node(NodeId(2)).unwrap().offer.suspicion;
    cluster.run(node_change(NodeId(2), NodeChange::Clear)).unwrap();
    cluster.run(node_change(NodeId(2), NodeChange::Suspect)).unwrap();
    assert_eq!(
        cluster.run(down(before)),
        Err(Refusal::NotSuspected(NodeId(2))),
        "it has a lease again since then"
    );
    assert!(matches!(
        cluster.run(vm_change(1, 1, VmChange::Place { node: NodeId(3) })),
        Err(Refusal::NotReleased(_))
    ));
    cluster.run(node_change(NodeId(2), NodeChange::Leased(false))).unwrap();
    cluster.lose(NodeId(2)).unwrap();
    let place = |number| vm_change(number, 1, VmChange::Place { node: NodeId(3) });
    assert!(matches!(cluster.run(place(1)), Err(Refusal::NotReleased(_))));
    cluster.run(node_change(NodeId(2), NodeChange::ForceDown)).unwrap();
    assert_eq!(cluster.vm(place(1)).node, NodeId(3), "an operator vouches for it");
    assert!(matches!(cluster.run(place(2)), Err(Refusal::NotReleased(_))));
    assert_eq!(listed(&cluster, NodeId(2)), [id(2)]);
}

#[test]
fn no_more_than_a_third_of_the_nodes_is_declared_down_within_a_minute_without_an_operator() {
    let mut cluster = cluster(6);
    assert!(cluster.lose(NodeId(1)).is_ok() && cluster.lose(NodeId(2)).is_ok());
    assert_eq!(cluster.lose(NodeId(3)), Err(Refusal::TooManyDown { recent: 2, most: 2 }));
    assert!(cluster.run(node_change(NodeId(3), NodeChange::ForceDown)).is_ok(), "an operator may");
    assert_eq!(cluster.state.down_window_ms(), 60_000);
    cluster.settled = cluster.state.revision();
    assert!(cluster.lose(NodeId(4)).is_ok(), "a minute later");
}

#[test]
fn a_leader_with_a_fast_clock_does_not_prevent_the_next_one_from_declaring_nodes_down() {
    let mut cluster = cluster(6);
    let lose = |cluster: &mut Cluster, node: NodeId, settled: u64| {
        cluster.run(node_change(node, NodeChange::Suspect)).unwrap();
        let suspicion = cluster.state.node(node).unwrap().offer.suspicion;
        cluster.run(node_change(node, NodeChange::Down { suspicion, settled }))
    };
    cluster.now_ms += 3_600_000;
    assert!(lose(&mut cluster, NodeId(1), 0).is_ok() && lose(&mut cluster, NodeId(2), 0).is_ok());
    cluster.now_ms -= 3_600_000;
    let of = |cluster: &Cluster, node| cluster.state.node(node).unwrap().offer.down_revision;
    let (first, second) = (of(&cluster, NodeId(1)), of(&cluster, NodeId(2)));
    assert_eq!(lose(&mut cluster, NodeId(3), first - 1), Err(Refusal::TooManyDown { recent: 2, most: 2 }));
    assert!(
        lose(&mut cluster, NodeId(3), first).is_ok(),
        "a minute after the first by the leader's own clock"
    );
    assert_eq!(lose(&mut cluster, NodeId(4), first), Err(Refusal::TooManyDown { recent: 2, most: 2 }));
    assert!(lose(&mut cluster, NodeId(4), second).is_ok());
}

#[test]
fn a_vm_that_a_node_refused_moves_elsewhere_and_not_back() {
    let mut cluster = cluster(2);
    cluster.run(create_on(1, NodeId(1), |_| ())).unwrap();
    cluster.run(vm_change(1, 1, VmChange::Refused { start: 1 })).unwrap();
    cluster.run(vm_change(1, 1, VmChange::Released)).unwrap();
    let back = cluster.run(vm_change(1, 1, VmChange::Place { node: NodeId(1) }));
    assert!(matches!(back, Err(Refusal::NoRoom { .. })), "{back:?}");
    assert!(cluster.run(vm_change(1, 1, VmChange::Place { node: NodeId(2) })).is_ok());
}

#[test]
fn a_refusal_moves_a_vm_only_for_its_newest_start_and_while_another_node_is_left() {
    let mut cluster = cluster(3);
    cluster.run(create_on(1, NodeId(1), |_| ())).unwrap();
    let refuse = |cluster: &mut Cluster, number, epoch, start| {
        cluster.vm(vm_change(number, epoch, VmChange::Refused { start }))
    };
    assert_eq!(refuse(&mut cluster, 1, 1, 2).upkeep.leaving, None, "about another start");
    for (epoch, node) in [(1, 2), (2, 3)] {
        refuse(&mut cluster, 1, epoch, epoch);
        cluster.run(vm_change(1, epoch, VmChange::Released)).unwrap();
        cluster.run(vm_change(1, epoch, VmChange::Place { node: NodeId(node) })).unwrap();
    }
    let last = refuse(&mut cluster, 1, 3, 3);
    assert_eq!(
        (last.upkeep.leaving, last.node),
        (None, NodeId(3)),
        "no other node is left: it stays, and its user sees that it failed"
    );
    cluster.run(report(1, NodeId(3), 3, 3, Phase::Failed)).unwrap();
    let again = cluster.vm(Command::StartVm { id: id(1), if_generation: None });
    assert!(again.upkeep.avoid.is_empty(), "a start by a user clears the list");

    cluster.run(create_on(2, NodeId(1), |spec| spec.placement.on_node_loss = OnNodeLoss::Wait)).unwrap();
    cluster.run(report(2, NodeId(1), 1, 1, Phase::Stopped)).unwrap();
    cluster.run(Command::StartVm { id: id(2), if_generation: None }).unwrap();
    assert_eq!(refuse(&mut cluster, 2, 1, 2).upkeep.leaving, None, "it waits for its disk");
    cluster.run(create_on(3, NodeId(1), |spec| spec.placement.on_node_loss = OnNodeLoss::Wait)).unwrap();
    assert!(refuse(&mut cluster, 3, 1, 1).upkeep.leaving.is_some(), "its disk was never used");
}

#[test]
fn ended_and_stopped_vms_do_not_move_when_their_node_is_drained_or_lost() {
    let mut cluster = cluster(3);
    for number in 1..=3 {
        cluster.run(create_on(number, NodeId(2), |_| ())).unwrap();
        cluster.run(report(number, NodeId(2), 1, 1, Phase::Running)).unwrap();
    }
    cluster.run(report(1, NodeId(2), 1, 1, Phase::Stopped)).unwrap();
    cluster.run(Command::StopVm { id: id(2), grace_ms: 1, if_generation: None }).unwrap();
    for number in 1..=2 {
        let evict = VmChange::Evict { why: Departure::Drained, grace_ms: 1 };
        assert_eq!(cluster.vm(vm_change(number, 1, evict)).upkeep.leaving, None);
    }
    cluster.lose(NodeId(2)).unwrap();
    let mut place = |number| cluster.run(vm_change(number, 1, VmChange::Place { node: NodeId(3) }));
    assert!(matches!(place(1), Err(Refusal::NotReleased(_))), "its work is done");
    assert!(matches!(place(2), Err(Refusal::NotReleased(_))), "its disk is there");
    assert!(place(3).is_ok());
    cluster.run(Command::StartVm { id: id(2), if_generation: None }).unwrap();
    assert!(cluster.run(vm_change(2, 1, VmChange::Place { node: NodeId(3) })).is_ok(), "now it should run");
}

#[test]
fn restarts_are_counted_and_limited_and_a_long_run_resets_the_count() {
    let mut cluster = cluster(1);
    let restart = Restart { when: RestartWhen::OnFailure, limit: Some(2), ..Restart::default() };
    cluster.run(create_on(1, NodeId(1), |spec| spec.restart = restart)).unwrap();
    let fail = |cluster: &mut Cluster, start: u64, ran_ms: u64| {
        let observed = Observed {
            phase: Phase::Failed,
            started_at_ms: Some(1_000),
            ended_at_ms: Some(1_000 + ran_ms),
            ..Observed::nothing(start)
        };
        cluster
            .run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed: Box::new(observed) })
            .unwrap();
        cluster.vm(vm_change(1, 1, VmChange::Restart { start }))
    };
    assert_eq!(fail(&mut cluster, 1, 10).upkeep.restarts, 1);
    assert_eq!(fail(&mut cluster, 2, 10).upkeep.restarts, 2);
    assert_eq!(fail(&mut cluster, 3, 10).start, 3, "the limit is reached");
    cluster.run(Command::StartVm { id: id(1), if_generation: None }).unwrap();
    assert_eq!(fail(&mut cluster, 4, 10).upkeep.restarts, 1, "a start by a user resets the count");
    assert_eq!(fail(&mut cluster, 5, 300_000).upkeep.restarts, 1, "it ran long enough");
    cluster.run(report(1, NodeId(1), 1, 6, Phase::Stopped)).unwrap();
    assert_eq!(cluster.vm(vm_change(1, 1, VmChange::Restart { start: 6 })).start, 6, "it did not fail");
}

fn changes() -> impl Strategy<Value = Vec<Command>> {
    let number = || 1u128..7;
    let node = || 1u64..5;
    let groups = prop::option::weighted(0.5, (0usize..2, any::<bool>()));
    let vm = prop_oneof![
        2 => Just(VmChange::Evict { why: Departure::Drained, grace_ms: 1 }),
        1 => (1u64..4).prop_map(|start| VmChange::Refused { start }),
        2 => Just(VmChange::Evict { why: Departure::Preempted, grace_ms: 1 }),
        3 => Just(VmChange::Released),
        5 => node().prop_map(|node| VmChange::Place { node: NodeId(node) }),
        1 => (1u64..5).prop_map(|start| VmChange::Restart { start }),
        3 => (1u64..5).prop_map(|start| VmChange::Unhealthy { start }),
        1 => Just(VmChange::Evict { why: Departure::Unhealthy, grace_ms: 1 }),
    ];
    let on_node = prop_oneof![
        Just(NodeChange::Drain { grace_ms: 1 }),
        Just(NodeChange::Suspect),
        Just(NodeChange::Clear),
        (0u64..90, 0u64..90).prop_map(|(suspicion, settled)| NodeChange::Down { suspicion, settled }),
        Just(NodeChange::ForceDown),
        any::<bool>().prop_map(NodeChange::Leased),
    ];
    let phase = prop::sample::select(vec![Phase::Running, Phase::Stopped, Phase::Failed, Phase::Preparing]);
    let command = prop_oneof![
        3 => (number(), node(), 1u32..5, groups, any::<bool>()).prop_map(|(n, node, quarter, group, waits)| {
            create_on(n, NodeId(node), |spec| {
                spec.memory_mib = quarter * 256;
                spec.restart.when = RestartWhen::Always;
                spec.placement.on_node_loss = if waits { OnNodeLoss::Wait } else { OnNodeLoss::Restart };
                spec.placement.anti_affinity = group.into_iter().map(|(name, soft)| AntiAffinity {
                    group: ["g", "h"][name].into(), scope: Scope::Node, soft,
                }).collect();
            })
        }),
        8 => (number(), 1u64..4, vm).prop_map(|(n, epoch, change)| vm_change(n, epoch, change)),
        4 => (node(), on_node).prop_map(|(node, change)| node_change(NodeId(node), change)),
        4 => (number(), node(), 1u64..4, 0u64..5, phase).prop_map(|(n, node, epoch, start, phase)| report(n, NodeId(node), epoch, start, phase)),
        3 => (number(), number()).prop_map(|(n, of)| {
            let (id, of, name) = (id(n), id(of), format!("v{n}"));
            Command::ForkVm { id, project: "default".into(), name, of, with: id, suspended: false, own: Box::default() }
        }),
        3 => (number(), node(), 1u64..4, 0u64..5, any::<bool>()).prop_map(|(n, node, epoch, start, well)| {
            let state = if well { HealthState::Healthy } else { HealthState::Unhealthy };
            let health = Some(Health { state, output: String::new() });
            let observed = Observed { phase: Phase::Running, health, ..Observed::nothing(start) };
            Command::RecordReport { id: id(n), node: NodeId(node), epoch, observed: Box::new(observed) }
        }),
        1 => number().prop_map(|n| Command::StopVm { id: id(n), grace_ms: 1, if_generation: None }),
        1 => number().prop_map(|n| Command::StartVm { id: id(n), if_generation: None }),
        1 => number().prop_map(|n| Command::DeleteVm { id: id(n), force: true, if_generation: None }),
        1 => (number(), 1u64..4).prop_map(|(n, epoch)| Command::ForgetVm { id: id(n), epoch }),
    ];
    prop::collection::vec(command, 0..80)
}

/// Writes the changed records, as a store does.
fn store(state: &mut State, stored: &mut BTreeMap<String, Vec<u8>>) {
    for key in state.take_changed() {
        match state.record(&key).unwrap() {
            Some(value) => stored.insert(key.to_string(), value),
            None => stored.remove(&key.to_string()),
        };
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn epochs_only_grow_nodes_are_not_overcommitted_and_no_vm_is_in_two_plans(commands in changes()) {
        let mut cluster = cluster(4);
        let mut stored: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        store(&mut cluster.state, &mut stored);
        for command in commands {
            let before = cluster.state.clone();
            let outcome = cluster.run(command.clone());
            let after = &cluster.state;
            prop_assert_eq!(invariants::broken(after), Vec::<&str>::new());
            let mut seen = std::collections::BTreeSet::new();
            for node in 1..=4 {
                prop_assert!(listed(&cluster, NodeId(node)).into_iter().all(|vm| seen.insert(vm)), "on two plans");
                let known = after.view().node(NodeId(node)).unwrap();
                prop_assert!(known.used.memory_mib <= 1024, "more than there is on {}", node);
            }
            for vm in after.vms() {
                let Some(old) = before.vm(vm.id) else { continue };
                prop_assert!(vm.epoch >= old.epoch && vm.start >= old.start);
                prop_assert_eq!(vm.epoch == old.epoch, vm.node == old.node || vm.epoch == old.epoch);
                if old.has_volume && vm.epoch != old.epoch {
                    let offer = &before.node(old.node).unwrap().offer;
                    prop_assert!(offer.status == crate::NodeStatus::Down || offer.drain_grace_ms.is_some());
                    prop_assert_ne!(vm.node, old.node);
                }
                if vm.node != old.node {
                    prop_assert_eq!(vm.epoch, old.epoch + 1);
                    prop_assert!(before.may_be_placed(old), "its old node had not released it");
                }
            }
            for node in (1..=4).map(NodeId) {
                if after.node(node).unwrap().plan_generation == before.node(node).unwrap().plan_generation {
                    let plan = |state: &State| crate::plan::plan_for(state, node).unwrap();
                    prop_assert_eq!(plan(after), plan(&before), "equal generations mean equal plans");
                }
            }
            if outcome.is_err() {
                let mut unchanged = before.clone();
                unchanged.advance(after.revision());
                prop_assert_eq!(after, &unchanged, "a refusal changes nothing");
            }
            store(&mut cluster.state, &mut stored);
        }
        let back = State::from_records(cluster.state.revision(), stored).unwrap();
        prop_assert_eq!(invariants::broken(&back), Vec::<&str>::new());
        prop_assert_eq!(back, cluster.state, "the stored records restore the state");
    }
}
