//! Derives from the replicated state everything that one node must run. Pure.

pub(crate) mod vm;

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_agent_api::plan::{KeepPlan, KernelPlan};
use blixard_agent_api::{Generation, HostPlan, VmPlan};
use blixard_api::vm::Desired;
use blixard_api::{VmId, VolumeId};
use blixard_netd_api::NetworkSpec;
use blixard_vmm_api::names::NameOptions;

pub use self::vm::port_spec;
use self::vm::{vm_plan, volume_plan};
use crate::{DEFAULT_NETWORK, KernelRecord, NetworkRecord, NodeId, State, VmRecord, moves, storage};

/// Maximum size of a plan in bytes: what an agent accepts in one message, less room for networks and content.
pub const PLAN_BYTES_MAX: u64 = 15 << 20;
/// Longest time from the request for a snapshot until its agent has the plan, in milliseconds. It allows for
/// an election, and for clocks that differ a little.
const COPY_DELAY_MS_MAX: u64 = 30_000;

/// The plan of a node; `None` while the node is unknown, or its host must be compared with a restored state.
///
/// Equal generations mean equal plans: every command that changes what is read here also changes the
/// generation.
pub fn plan_for(state: &State, node: NodeId) -> Option<HostPlan> {
    let all: Vec<&Arc<VmRecord>> = state.vms_on(node).collect();
    // A list that grows step by step would need twice the memory.
    let mut vms = Vec::with_capacity(all.len());
    vms.extend(listed(state, &all).map(|vm| vm_plan(state, vm)));
    plan_with(state, node, &all, vms)
}

/// Whether the plan of its node lists a VM.
pub(crate) fn is_listed(state: &State, vm: &VmRecord) -> bool {
    vm.unlisted_since == 0 && !state.is_missing_vm(vm.id)
}

/// Those of a node's VMs that its plan lists.
fn listed<'a>(state: &State, all: &[&'a Arc<VmRecord>]) -> impl Iterator<Item = &'a Arc<VmRecord>> {
    all.iter().copied().filter(|vm| is_listed(state, vm))
}

/// Whether the plan of a VM follows from its record and its networks alone, and [`plan_with`] reads nothing
/// of it but its project and the names of its networks.
pub(crate) fn is_ordinary(state: &State, vm: &VmRecord) -> bool {
    is_listed(state, vm)
        && vm.desired != Desired::Gone
        && vm.keep_disk.is_none()
        && vm.running.is_none()
        && vm.attachments.mounts.is_empty()
        && !vm.has_own_volume
        && (vm.start > 0 || vm.fork.is_none())
        && !state.is_incomplete(vm.id)
        && !state.is_in_memo(vm)
        && state.standby_of(vm.id).is_none()
        && vm.failover().is_none()
}

/// The plan of a node that has `all` VMs, with these plans of VMs. Of the [ordinary](is_ordinary) VMs with
/// the same project and networks, `all` needs only one.
pub(crate) fn plan_with(
    state: &State,
    node: NodeId,
    all: &[&Arc<VmRecord>],
    vms: Vec<VmPlan>,
) -> Option<HostPlan> {
    let record = state.node(node).filter(|_| !state.is_unheard(node))?;
    let listed: Vec<&Arc<VmRecord>> = listed(state, all).collect();
    let listed = || listed.iter().copied();
    // List the content that this node keeps, so that it is sent before the first VM needs it and a start does
    // not wait for a copy.
    let mut blobs = state.planned_on(node);
    // What a changed VM needs next is copied now, so that its restart does not wait for that.
    let changed = listed().filter(|vm| vm.running.is_some());
    blobs.extend(changed.flat_map(|vm| {
        let pins = &vm.pins;
        [pins.image, pins.kernel, pins.initramfs].into_iter().chain(pins.module_image)
    }));
    // The local disk of a VM with a volume in its place is empty.
    let kept = |vm: &VmRecord| vm.keep_disk.filter(|_| !vm.has_own_volume);
    let removed_vms = all.iter().filter(|vm| vm.desired == Desired::Gone && kept(vm).is_none());
    let keeping = all.iter().filter(|vm| kept(vm).is_some());
    let keep = keeping.map(|vm| (vm.id, KeepPlan { project: vm.project.clone() }));
    let removed_volumes = state.volumes_on(node).filter(|volume| volume.removed_since > 0);
    let removed: Vec<_> = removed_vms
        .map(|vm| (vm.id, vm.project.clone()))
        .chain(removed_volumes.map(|volume| (volume.id.untyped(), volume.project.clone())))
        .collect();
    let mut plan = HostPlan {
        generation: Generation(record.plan_generation),
        networks: networks(state, state.networks_for(all.iter().copied().chain(state.incoming_vms(node)))),
        vms,
        blobs: blobs.into_iter().collect(),
        // Derived from the time at which the cluster was created, and never changed.
        cluster: state.cluster().map_or(0, |cluster| cluster.plan_base),
        removed: removed.iter().map(|(id, _)| *id).collect(),
        removed_projects: removed.into_iter().collect(),
        keep: keep.collect(),
        // VMs are started elsewhere without the agent's confirmation only where this is recorded.
        leased: record.offer.leased,
        restored_at_ms: state.recovered_at_ms().unwrap_or(0),
        keeps_all: state.awaits_operator(),
        disk_images: state
            .volumes_on(node)
            .filter_map(|it| Some((it.id.untyped(), it.base_image()?.blob)))
            .collect(),
        name_options: NameOptions::default(),
        volumes: state
            .volumes_on(node)
            .filter(|volume| volume.removed_since == 0 && !state.is_missing_volume(volume.id))
            .map(|volume| volume_plan(state, volume))
            .collect(),
        copy_by: copy_by(state, node, all),
        outbound: state.planned_outbound(listed().chain(state.incoming_vms(node))),
        memo: state.memo_for(node, listed()),
        storage: storage::plan::planned(state, node, all),
        moves: Default::default(),
        standby: Default::default(),
        cpu: state.cpu_baseline(node),
        kernels: state.kernels().map(|kernel| (kernel.name.clone(), kernel_plan(kernel))).collect(),
    };
    crate::standby::plan::add(state, node, &listed().collect::<Vec<_>>(), &mut plan);
    moves::plan::add(state, node, &mut plan);
    Some(plan)
}

fn kernel_plan(record: &KernelRecord) -> KernelPlan {
    KernelPlan { kernel: record.kernel, initramfs: record.initramfs, modules: record.module_image }
}

/// The snapshots and clones of data that can change, and by when the agent must have heard of them.
fn copy_by(state: &State, node: NodeId, vms: &[&Arc<VmRecord>]) -> BTreeMap<VmId, u64> {
    let is_snapshot = |id| state.volume(VolumeId::from_untyped(id)).is_some_and(|of| of.snapshot);
    let volumes = state.volumes_on(node).filter(|volume| {
        let original = volume.copy_of.as_ref().filter(|_| !volume.exists && volume.removed_since == 0);
        original.is_some_and(|of| of.saved.is_none() && !is_snapshot(of.id) && !volume.is_move)
    });
    let forks = vms.iter().filter(|vm| vm.start == 0 && vm.fork.is_some() && vm.unlisted_since == 0);
    let volumes = volumes.map(|volume| (volume.id.untyped(), volume.created_at_ms));
    let all = volumes.chain(forks.map(|vm| (vm.id, vm.created_at_ms)));
    all.map(|(id, asked_ms)| (id, asked_ms.saturating_add(COPY_DELAY_MS_MAX))).collect()
}

/// The networks that a node needs. The default network is always there: a host takes seconds to load the
/// kernel modules for its first one, which the first VM would have to wait for.
fn networks(state: &State, needed: Vec<&NetworkRecord>) -> Vec<NetworkSpec> {
    let first = state.network(DEFAULT_NETWORK).filter(|_| !needed.iter().any(|n| n.name == DEFAULT_NETWORK));
    let unused = first.map(|network| NetworkSpec {
        allowed: Vec::new(),
        allowed_ports: Vec::new(),
        ..network_spec(state, network)
    });
    unused.into_iter().chain(needed.into_iter().map(|network| network_spec(state, network))).collect()
}

fn network_spec(state: &State, network: &NetworkRecord) -> NetworkSpec {
    let allowed = network.allowed.iter().filter_map(|name| state.network(name));
    NetworkSpec {
        name: network.plan_name().to_owned(),
        subnets: network.subnets().collect(),
        nat: network.nat,
        mtu: network.mtu,
        allowed: allowed.map(|other| other.plan_name().to_owned()).collect(),
        allowed_ports: state.access_to(network).into_iter().filter(|it| !it.ports.is_empty()).collect(),
    }
}
