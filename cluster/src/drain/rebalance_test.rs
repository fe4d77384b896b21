//! Tests of the planner for rebalancing.

use std::sync::Arc;

use blixard_api::MoveId;
use blixard_api::vm::Phase;

use super::*;
use crate::growth::assert_linear;
use crate::state::moves::{MoveCommand, NewMove};
use crate::state::testing::{Cluster, id};
use crate::state::{Capacity, Command, MemberCommand, Observed};

/// Nodes with 10,000 MiB of memory and of disk. `edit` gets the number of each VM, which runs with 100 MiB.
fn cluster(nodes: u64, each: u64, edit: impl Fn(u64, &mut VmRecord)) -> Cluster {
    let capacity = Capacity { cpus: 1000, memory_mib: 10_000, disk_mib: 1_000, arch: Default::default() };
    let mut cluster = Cluster::crowded(nodes, each, capacity, |vm| {
        let spec = Arc::make_mut(&mut vm.spec);
        (spec.memory_mib, spec.disk_mib) = (100, 1);
        vm.observed = Observed { phase: Phase::Running, can_migrate: true, ..Observed::nothing(vm.start) };
        edit(vm.name.trim_start_matches('v').parse().unwrap(), vm);
    });
    let old: Vec<_> =
        cluster.state.nodes().filter(|node| !node.offer.has_moves).map(|node| node.id).collect();
    old.into_iter().for_each(|node| drop(cluster.run(crate::state::testing::mobile(node)).unwrap()));
    cluster
}

fn resize(vm: &mut VmRecord, memory_mib: u32) {
    Arc::make_mut(&mut vm.spec).memory_mib = memory_mib;
}

/// Makes the proposed moves, and checks that none is proposed afterwards. Returns their number.
fn rebalance(cluster: &mut Cluster) -> usize {
    let moves = plan(&cluster.state, cluster.now_ms);
    for (number, proposed) in (1_000_000..).zip(&moves) {
        let id = MoveId::from_untyped(id(number));
        cluster
            .run(MoveCommand::Begin(NewMove::new(id, "default".into(), proposed.subject, proposed.to)).into())
            .unwrap();
        for step in [MoveCommand::HandOver { id }, MoveCommand::Arrived { id }, MoveCommand::Cleaned { id }] {
            cluster.run(step.into()).unwrap();
        }
    }
    assert_eq!(plan(&cluster.state, cluster.now_ms), []);
    moves.len()
}

fn used(cluster: &Cluster, of: fn(Size) -> u64) -> Vec<u64> {
    cluster.state.nodes().map(|node| of(sizes(cluster.state.view(), node.id).0)).collect()
}

#[test]
fn a_new_node_gets_vms_from_the_full_ones_and_none_moves_between_those() {
    let mut cluster = cluster(3, 6, |number, vm| {
        vm.node = NodeId(number % 2 + 1);
        resize(vm, 1000);
    });
    assert_eq!(rebalance(&mut cluster), 6);
    assert_eq!(used(&cluster, |it| it.memory_mib), [6000; 3]);
}

#[test]
fn one_large_vm_moves_instead_of_many_small_ones() {
    let mut cluster = cluster(2, 10, |number, vm| {
        vm.node = NodeId(1);
        resize(vm, if number == 7 { 3800 } else { 200 });
    });
    assert_eq!(rebalance(&mut cluster), 1);
    assert_eq!(cluster.state.vm(id(7)).unwrap().node, NodeId(2));
}

#[test]
fn nothing_moves_for_a_small_difference_or_to_swap_the_roles_of_two_nodes() {
    assert_eq!(rebalance(&mut cluster(2, 5, |_, vm| vm.node = NodeId(1))), 0);
    assert_eq!(
        rebalance(&mut cluster(2, 1, |number, vm| resize(vm, if number == 0 { 9000 } else { 100 }))),
        0
    );
}

#[test]
fn no_vm_is_restarted_or_moved_against_its_wishes() {
    let crowded = |edit: &dyn Fn(&mut VmRecord)| {
        cluster(2, 2, |_, vm| {
            vm.node = NodeId(1);
            resize(vm, 2000);
            edit(vm);
        })
    };
    assert_eq!(plan(&crowded(&|_| ()).state, 0).len(), 2);
    let edits: [&dyn Fn(&mut VmRecord); 4] = [
        &|vm| vm.observed.can_migrate = false,
        &|vm| Arc::make_mut(&mut vm.spec).placement.strategy = Strategy::Pack,
        &|vm| Arc::make_mut(&mut vm.spec).placement.constraints = vec!["node=one".parse().unwrap()],
        &|vm| Arc::make_mut(&mut vm.attachments).ports = vec![serde_json::from_str(r#"{"vm":80}"#).unwrap()],
    ];
    for (number, edit) in edits.into_iter().enumerate() {
        assert_eq!(plan(&crowded(edit).state, 0), [], "case {number}");
    }
    let mut cordoned = crowded(&|_| ());
    cordoned
        .run(Command::Member(Box::new(MemberCommand::Cordon { node: NodeId(2), cordoned: true })))
        .unwrap();
    assert_eq!(plan(&cordoned.state, 0), []);
}

#[test]
fn members_of_a_group_are_not_proposed_for_the_same_node() {
    let mut cluster = cluster(3, 3, |number, vm| {
        vm.node = NodeId(number % 2 + 1);
        resize(vm, if number < 2 { 1500 } else { 1400 });
        if number < 2 {
            Arc::make_mut(&mut vm.spec).placement.anti_affinity = vec!["db:node".parse().unwrap()];
        }
    });
    assert!(rebalance(&mut cluster) >= 2);
    assert_ne!(cluster.state.vm(id(0)).unwrap().node, cluster.state.vm(id(1)).unwrap().node);
}

#[test]
fn stopped_vms_even_out_the_disks() {
    let mut cluster = cluster(2, 2, |_, vm| {
        (vm.node, vm.desired, vm.observed.phase) = (NodeId(1), Desired::Stopped, Phase::Stopped);
        Arc::make_mut(&mut vm.spec).disk_mib = 2000;
    });
    assert!(plan(&cluster.state, 0).iter().all(|it| it.method == MoveMethod::Idle));
    assert_eq!(rebalance(&mut cluster), 2);
    assert_eq!(used(&cluster, |it| it.disk_mib), [4000; 2]);
}

#[test]
fn moves_that_are_under_way_count_as_made_and_a_target_that_has_refused_is_left_out() {
    let mut cluster = cluster(2, 1, |_, vm| {
        vm.node = NodeId(1);
        resize(vm, 4000);
    });
    let first = plan(&cluster.state, cluster.now_ms).remove(0);
    cluster
        .run(
            MoveCommand::Begin(NewMove::new(
                MoveId::from_untyped(id(9)),
                "default".into(),
                first.subject,
                NodeId(2),
            ))
            .into(),
        )
        .unwrap();
    assert_eq!(plan(&cluster.state, cluster.now_ms), []);
    cluster
        .run(
            MoveCommand::Fail {
                id: MoveId::from_untyped(id(9)),
                reason: "no".into(),
                kind: MoveFailure::Incompatible,
            }
            .into(),
        )
        .unwrap();
    assert_ne!(plan(&cluster.state, cluster.now_ms)[0].subject, first.subject);
    assert_eq!(plan(&cluster.state, cluster.now_ms + REFUSAL_MS), [first]);
}

/// A number that looks random.
fn mixed(seed: u64, number: u64) -> u64 {
    (seed * 1000 + number + 1)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(29)
        .wrapping_mul(0xbf58_476d_1ce4_e5b9)
        >> 40
}

#[test]
fn any_load_gets_more_even_and_a_second_run_proposes_nothing() {
    let mut moved = 0;
    for seed in 0..20 {
        let mut cluster = cluster(5, 4, |number, vm| {
            vm.node = NodeId((mixed(seed, number) % 5).min(mixed(seed, number + 100) % 5) + 1);
            resize(vm, 64 << (mixed(seed, number + 200) % 5));
        });
        let fullest = |cluster: &Cluster| used(cluster, |it| it.memory_mib).into_iter().max();
        let before = fullest(&cluster);
        moved += rebalance(&mut cluster);
        assert!(fullest(&cluster) <= before, "seed {seed}");
    }
    assert!(moved > 20, "{moved}");
}

#[test]
#[ignore = "takes half a minute in a development build"]
fn planning_for_sixteen_thousand_vms_takes_time_in_proportion_to_their_number() {
    let build = |nodes| {
        let cluster = cluster(nodes, 8, |number, vm| {
            vm.node = NodeId(number % (nodes / 2) + 1);
            resize(vm, 500);
        });
        let begin = std::time::Instant::now();
        assert_eq!(plan(&cluster.state, 0).len() as u64, nodes * 4);
        println!("{} VMs: {:?}", nodes * 8, begin.elapsed());
        cluster.state
    };
    assert_linear(build, |state| plan(state, 0));
}
