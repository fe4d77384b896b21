//! Users, hosts and the leader act in random order. `World` has the checks.

use blixard_api::placement::{OnNodeLoss, RestartWhen};
use blixard_api::removal::KeepDisk;
use blixard_api::vm::Phase;
use proptest::prelude::*;

use super::*;
use crate::testing::stopped;
use crate::{Departure, State, VmChange};

/// A kind of step, and numbers that choose its VM, volume, node and options.
type Step = (u8, u128, usize, NodeId, [bool; 4]);

const MOUNTS: [&[&str]; 7] =
    [&[], &["x:any"], &["x:ro:any"], &["x:ro"], &["x", "y:fast"], &["y:ro:any", "z:local"], &["y:any"]];
const STORAGES: [&str; 3] = ["ceph", "fast", "local"];

fn new_vm((_, number, pick, node, [is_stored, waits, restarts, is_stopped]): Step) -> Command {
    let command = vm_with(number, node, MOUNTS[pick % MOUNTS.len()], |spec| {
        spec.storage = is_stored.then(|| "ceph".into());
        spec.placement.on_node_loss =
            if waits && is_stopped { OnNodeLoss::Wait } else { OnNodeLoss::Restart };
        spec.restart.when = if restarts { RestartWhen::Always } else { RestartWhen::Never };
    });
    if is_stopped && restarts { stopped(command) } else { command }
}

/// The command of a user or an operator.
fn command(world: &World, step: Step) -> Option<Command> {
    let (kind, number, pick, node, flags) = step;
    let state = world.state();
    let (vm, fresh) = (state.vm(id(number)), 100 + u128::from(state.revision()));
    let volume = state.volumes.values().nth(pick.checked_rem(state.volumes.len()).unwrap_or(0));
    let subject = if flags[0] && flags[1] { Some(id(number)) } else { volume.map(|it| it.id.untyped()) };
    let (storage, wanted) = (STORAGES[pick % 3], flags[2].then_some(node));
    Some(match kind {
        0..6 => new_vm(step),
        6..9 => start(number),
        9..12 => stop(number),
        12 if flags[0] => remove(number),
        12 => Command::DeleteVmKeepingDisk {
            id: id(number),
            force: true,
            keep: KeepDisk::Fallback,
            if_generation: None,
        },
        13 => update(vm?, |it| it.attachments.mounts = mounts(MOUNTS[pick % MOUNTS.len()])),
        14 => update(vm?, |it| {
            it.spec.disk_mib += 100;
            it.spec.restart.when = if flags[0] { RestartWhen::Always } else { RestartWhen::Never };
            it.spec.placement.on_node_loss = if flags[1] { OnNodeLoss::Restart } else { OnNodeLoss::Wait };
        }),
        15 => {
            let why = if flags[0] { Departure::Drained } else { Departure::Preempted };
            Command::Vm { id: id(number), epoch: vm?.epoch, change: VmChange::Evict { why, grace_ms: 1 } }
        }
        16 => Command::Vm { id: id(number), epoch: vm?.epoch, change: VmChange::Place { node } },
        17 | 18 => new_volume(fresh, &format!("c{}{fresh}", if flags[0] { "@" } else { "" }), |new| {
            (new.copy_of, new.node, new.storage) = (subject, wanted, flags[3].then(|| storage.into()));
        }),
        19 => new_volume(fresh, if flags[3] { "x" } else { "y" }, |new| {
            (new.copy_of, new.replace, new.storage) = (subject, true, flags[2].then(|| storage.into()));
        }),
        20 => delete(volume?.id),
        21..24 => move_to(fresh, subject?, storage, wanted),
        24 => StorageCommand::CancelMove { project: "default".into(), of: subject? }.into(),
        25 if flags[0] && flags[1] => remove_node(node),
        25 if flags[0] => drain(node),
        25 => quota(state.usage("default".into()).disk_mib + if flags[1] { 1024 } else { 1 << 20 }),
        _ => return None,
    })
}

fn take(world: &mut World, step: Step) {
    let (kind, number, _, node, flags) = step;
    match kind {
        26 | 27 => world.lose(node),
        28..31 => world.regain(node),
        31 => world.end(number, if flags[0] { Phase::Failed } else { Phase::Stopped }),
        32 | 33 => world.deliver(node),
        34 => world.report_vms(node),
        35 => world.report_volumes(node),
        36 | 37 => world.lead(),
        38.. => world.settle(),
        // A replacement needs an original.
        19 if world.state().volumes.is_empty() => {}
        _ => drop(command(world, step).map(|command| world.run(command))),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn no_host_loses_a_volume_that_its_guests_can_use(
        steps in prop::collection::vec((0_u8..44, 1_u128..4, 0_usize..84, (1_u64..4).prop_map(NodeId), any::<[bool; 4]>()), 0..70)
    ) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| take(&mut world, step));
        let state = world.state();
        let records = state.keys().into_iter().filter_map(|key| Some((key.to_string(), state.record(&key).unwrap()?)));
        prop_assert!(State::from_records(state.revision(), records).unwrap() == *state, "the records restore the state");
    }
}
