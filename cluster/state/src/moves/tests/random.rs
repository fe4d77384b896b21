//! Users, hosts, sources and the leader act in random order. `World` has most of the checks.

use blixard_api::placement::{OnNodeLoss, RestartWhen};
use blixard_api::removal::KeepDisk;
use proptest::prelude::*;

use super::world::NODES;
use super::*;
use crate::{Departure, MemberCommand, VmChange, VolumeCommand};

/// A kind of step, and numbers that choose its VM, volume, node and options.
type Step = (u8, u128, usize, NodeId, [bool; 3]);

const MOUNTS: [&[&str]; 6] = [&[], &[], &["a:local"], &["b:ro:local"], &["x:ro"], &["b:ro:local", "y"]];

fn new_vm(number: u128, (_, _, pick, node, [is_stored, waits, restarts]): Step) -> Command {
    vm_with(number, node, MOUNTS[pick % MOUNTS.len()], |spec| {
        spec.storage = (is_stored && waits).then(|| "ceph".into());
        spec.placement.on_node_loss = if waits && restarts { OnNodeLoss::Wait } else { OnNodeLoss::Restart };
        spec.restart.when = if restarts { RestartWhen::Always } else { RestartWhen::Never };
    })
}

/// The command of a user or an operator.
fn command(world: &World, step: Step) -> Option<Command> {
    let (kind, number, pick, node, flags) = step;
    let state = world.state();
    let (vm, fresh) = (state.vm(id(number)), 100 + u128::from(state.revision()));
    let volume = state.volumes.values().nth(pick.checked_rem(state.volumes.len()).unwrap_or(0));
    let subject =
        volume.filter(|_| flags[0] && flags[1]).map_or(Subject::Vm(id(number)), |it| Subject::Volume(it.id));
    Some(match kind {
        0..10 => MoveCommand::Begin(NewMove {
            may_restart: true,
            force_restart: flags[1] && flags[2],
            ..NewMove::new(move_id(fresh), "default".into(), subject, node)
        })
        .into(),
        10 => cancel(state.moving(id(number))?.id),
        11 => new_vm(number, step),
        12 => anywhere(start(number)),
        13 => stop(number),
        14 if flags[0] => remove(number),
        14 => Command::DeleteVmKeepingDisk {
            id: id(number),
            force: true,
            keep: KeepDisk::Stays,
            if_generation: None,
        },
        15 => set(number, [None, Some(Inactive::Paused), Some(Inactive::Suspended)][pick % 3]),
        16 if flags[2] => copy(fresh, &format!("c@{fresh}"), subject.id()),
        16 => anywhere(fork(fresh, number, flags[0])),
        17 if flags[0] => update(vm?, |it| (it.spec.vcpus, it.restart_grace_ms) = (2, flags[1].then_some(1))),
        17 => Command::Volume(VolumeCommand::Delete {
            id: volume?.id,
            snapshots: flags[1],
            if_generation: None,
        }),
        18 => {
            let change = VmChange::Evict { why: Departure::Preempted, grace_ms: 1 };
            Command::Vm { id: id(number), epoch: vm?.epoch, change }
        }
        19 if flags[0] && flags[1] => remove_node(node),
        19 if flags[0] => drain(node),
        19 => Command::Member(Box::new(MemberCommand::Cordon { node, cordoned: false })),
        _ => return None,
    })
}

fn take(world: &mut World, step: Step) {
    let (kind, number, _, node, flags) = step;
    match kind {
        20 => world.lose(node),
        21 | 22 => world.regain(node),
        23 => world.end(number, if flags[0] { Phase::Failed } else { Phase::Stopped }),
        24..27 => world.deliver(node),
        27..30 => world.report(node),
        30..36 => {
            if flags[0] {
                world.sync();
            }
            for record in world.state().unfinished_moves().cloned().collect::<Vec<_>>() {
                world.transfer(&record);
            }
        }
        36 | 37 => world.lead(),
        38.. => world.settle(),
        _ => drop(command(world, step).map(|command| world.run(command))),
    }
}

fn steps(count: std::ops::Range<usize>) -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(
        (0_u8..40, 1_u128..4, 0_usize..60, (1_u64..4).prop_map(NodeId), any::<[bool; 3]>()),
        count,
    )
}

/// With `is_full`, the steps begin while VMs wait to continue on other nodes.
fn check(vms: Vec<Step>, steps: Vec<Step>, is_full: bool) {
    let mut world = World::new();
    (1..).zip(vms).for_each(|(number, step)| drop(world.run(new_vm(number, step))));
    world.settle();
    if is_full {
        for command in [suspend(1), suspend(2), room_for(NodeId(1), 0), room_for(NodeId(2), 1)] {
            drop(world.run(command));
        }
        world.settle();
        for command in [start(1), fork(4, 2, false), fork(5, 3, false), start(2)] {
            drop(world.run(anywhere(command)));
        }
    }
    steps.into_iter().for_each(|step| take(&mut world, step));
    let state = world.state();
    let records =
        state.keys().into_iter().filter_map(|key| Some((key.to_string(), state.record(&key).unwrap()?)));
    let loaded = State::from_records(state.revision(), records).unwrap();
    assert!(
        loaded == *state && crate::invariants::broken(&loaded).is_empty(),
        "the records restore the state"
    );

    NODES.into_iter().for_each(|node| world.regain(node));
    world.settle();
    let state = world.state();
    assert_eq!(state.unfinished_moves().next(), None, "each move ends");
    for node in state.view().nodes() {
        // Another VM of its group may wait for room, and keep it from moving.
        let is_awaited = |id: VmId| {
            state.vm(id).is_some_and(|vm| vm.resumes_on() == Some(node.info.id))
                && state.group_of(Subject::Vm(id), false).is_err_and(|refusal| refusal.passes())
        };
        let belongs = |id: &VmId| state.is_on(*id, node.info.id) || is_awaited(*id);
        assert!(node.vms.keys().all(belongs), "no room stays reserved");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    #[test]
    fn no_vm_runs_twice_and_no_only_copy_is_removed(vms in steps(3..4), steps in steps(0..50), is_full in any::<bool>()) {
        check(vms, steps, is_full);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    #[ignore = "takes minutes in a development build"]
    fn the_same_holds_in_thousands_of_runs(vms in steps(3..4), steps in steps(0..80), is_full in any::<bool>()) {
        check(vms, steps, is_full);
    }
}
