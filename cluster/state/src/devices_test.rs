//! Tests of the room and the plans of VMs with devices. `cluster/tests/node/devices.rs` tests the requests.

use blixard_agent_api::Run;
use blixard_api::placement::{PreemptionPolicy, RestartWhen};
use blixard_api::vm::{Phase, VmSpec};

use super::*;
use crate::plan::plan_for;
use crate::scheduler::{self, Reason, Resource};
use crate::storage::tests::{start, vm_with};
use crate::testing::{Cluster, id};
use crate::{Capacity, MountNeeds, NodePolicy, Observed, Refusal, scheduling};

fn change(change: NodeChange) -> Command {
    Command::Node { node: NodeId(1), change }
}

/// A node with 1,000 MiB that it overcommits fourfold, and with GPUs.
fn cluster(gpus: u32) -> Cluster {
    let mut cluster = Cluster::new(24);
    let capacity = Capacity { cpus: 64, memory_mib: 1000, disk_mib: 1 << 30, arch: Default::default() };
    cluster.run(change(NodeChange::Capacity(capacity))).unwrap();
    let policy = NodePolicy { memory_percent: 400, ..NodePolicy::default() };
    cluster.run(change(NodeChange::Policy(Box::new(policy)))).unwrap();
    cluster.run(change(NodeChange::Devices([("gpu".to_owned(), gpus)].into()))).unwrap();
    cluster
}

fn sized(spec: &mut VmSpec, memory_mib: u32, has_gpu: bool) {
    spec.memory_mib = memory_mib;
    spec.placement.devices.extend(has_gpu.then(|| ("gpu".to_owned(), 1)));
}

#[test]
fn pinned_memory_is_not_overcommitted_and_leaves_less_to_overcommit() {
    let mut cluster = cluster(2);
    let refuses = |cluster: &Cluster, memory_mib, has_gpu| {
        let (mut spec, volumes) = (VmSpec::of_image("img"), MountNeeds::default());
        sized(&mut spec, memory_mib, has_gpu);
        scheduler::refuses(
            cluster.state.view(),
            &scheduling::new_request("default".into(), &spec, None, &volumes),
            NodeId(1),
        )
    };
    let full = Some(Reason::Room(Resource::Memory));
    assert_eq!([1000, 1001].map(|mib| refuses(&cluster, mib, true)), [None, full]);
    cluster.vm(vm_with(1, NodeId(1), &[], |spec| sized(spec, 600, true)));
    assert_eq!([400, 401].map(|mib| refuses(&cluster, mib, true)), [None, full]);
    assert_eq!([1600, 1601].map(|mib| refuses(&cluster, mib, false)), [None, full]);
}

#[test]
fn a_vm_keeps_its_device_between_restarts_and_loses_it_to_a_higher_priority() {
    let mut cluster = cluster(1);
    cluster.vm(vm_with(1, NodeId(1), &[], |spec| {
        sized(spec, 100, true);
        spec.restart.when = RestartWhen::Always;
    }));
    let (mut urgent, volumes) = (VmSpec::of_image("img"), MountNeeds::default());
    sized(&mut urgent, 100, true);
    (urgent.placement.priority, urgent.placement.preemption.policy) = (900, PreemptionPolicy::LowerPriority);
    let request = scheduling::new_request("default".into(), &urgent, None, &volumes);
    assert_eq!(scheduler::find(cluster.state.view(), &request), Some((NodeId(1), vec![id(1)])));

    let observed = Observed { phase: Phase::Failed, ..Observed::nothing(1) }.into();
    cluster.run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }).unwrap();
    assert!(cluster.state.vm(id(1)).unwrap().restarts_by_itself());
    let second = cluster.run(vm_with(2, NodeId(1), &[], |spec| sized(spec, 100, true)));
    assert!(matches!(second, Err(Refusal::NoRoom { .. })), "{second:?}");
    cluster.run(start(1)).unwrap();
}

#[test]
fn older_agents_never_run_a_vm_without_its_devices() {
    let create = vm_with(1, NodeId(1), &[], |spec| sized(spec, 100, true));
    let report = HostReport { devices: [("gpu".to_owned(), 1)].into(), ..HostReport::default() };
    let mut cluster = cluster(1);
    assert!(cluster.state.device_news(NodeId(1), &report).is_empty());
    cluster.vm(create);
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert_eq!((plan.vms[0].run, &plan.vms[0].devices), (Run::Running, &report.devices));
}

#[test]
fn only_a_changed_count_becomes_devices_and_all_means_what_a_vm_can_get_now() {
    let mut cluster = cluster(20);
    let gpus = |count| BTreeMap::from([("gpu".to_owned(), count)]);
    let resolved = |cluster: &Cluster, accelerators, devices| {
        let before = Placement { accelerators: gpus(1), ..Placement::default() };
        let mut placement = Placement { accelerators, devices, ..Placement::default() };
        cluster.state.resolve_devices(&mut placement, Some(&before));
        (placement.accelerators, placement.devices)
    };
    let none = BTreeMap::new;
    assert_eq!(resolved(&cluster, gpus(1), none()), (gpus(1), none()));
    assert_eq!(resolved(&cluster, gpus(2), none()), (none(), gpus(2)));
    assert_eq!(resolved(&cluster, gpus(2), gpus(3)), (gpus(2), gpus(3)));
    assert_eq!(resolved(&cluster, none(), gpus(ALL_DEVICES)).1, gpus(16));
    cluster.run(change(NodeChange::Drain { grace_ms: 1 })).unwrap();
    assert_eq!(resolved(&cluster, none(), gpus(ALL_DEVICES)).1, gpus(1));
}
