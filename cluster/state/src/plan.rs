//! Derives from the replicated state everything that one node must run. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use blixard_agent_api::plan::{DomainsPlan, KeepPlan, KernelPlan, NicPlan, OnLeaseEnd};
use blixard_agent_api::{
    Epoch, ForkPlan, Generation, HostPlan, LimitsPlan, MountPlan, NamedVolumePlan, Run, Start, VmPlan,
    VolumePlan,
};
use blixard_api::attachments::{HostAddress, Mount, Port};
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::Desired;
use blixard_api::{VmId, VolumeId, attachments};
use blixard_netd_api::{NetworkSpec, NicId, NicSpec, PortSpec, Protocol};
use blixard_vmm_api::guest::RESCUE_WORD;
use blixard_vmm_api::guest::secret::SECRETS_WORD;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::health::HealthCheck;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::process_1::needs_process_1;

use crate::network::subnets::default_route;
use crate::secret::lost;
use crate::volume::stack;
use crate::{
    DEFAULT_NETWORK, KernelRecord, NetworkRecord, NodeId, State, VmRecord, VolumeRecord, moves, storage,
};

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
        restored_at_ms: state.restored_at_ms().unwrap_or(0),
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
        cpu: state.cpu_baseline(node),
        kernels: state.kernels().map(|kernel| (kernel.name.clone(), kernel_plan(kernel))).collect(),
    };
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

pub(crate) fn vm_plan(state: &State, vm: &VmRecord) -> VmPlan {
    let mut plan = plan_with_volumes(state, vm);
    if state.is_far_from_volumes(vm) {
        storage::plan::without_volumes(&mut plan);
    }
    plan
}

/// The plan of a VM for a host that has all its volumes.
pub(crate) fn plan_with_volumes(state: &State, vm: &VmRecord) -> VmPlan {
    let mut nics = nic_plans(state, vm).into_iter();
    // The configuration of a start never changes: the agent may be about to begin it.
    let config = vm.planned_config();
    let is_rescue = vm.is_rescue();
    let mut words = config.kernel_parameters();
    words.extend((!config.spec.cmdline.is_empty()).then(|| config.spec.cmdline.clone()));
    let cmdline = words.join(" ");
    VmPlan {
        vm: vm.id,
        name: vm.name.clone(),
        project: vm.project.clone(),
        epoch: Epoch(vm.epoch),
        run: match vm.desired {
            _ if vm.upkeep.withdrawal.is_some() => Run::Running,
            Desired::Running => match vm.upkeep.leaving {
                Some(leaving) => Run::Stopped { grace_ms: leaving.grace_ms },
                None if vm.has_ended_before_move() => Run::Stopped { grace_ms: vm.grace_ms },
                None => Run::Running,
            },
            Desired::Stopped | Desired::Gone | Desired::Unknown(_) => Run::Stopped { grace_ms: vm.grace_ms },
        },
        start: Start(vm.planned_start()),
        vcpus: config.spec.vcpus,
        memory_mib: config.spec.memory_mib,
        kernel: config.pins.kernel,
        initramfs: config.pins.initramfs,
        module_image: config.pins.module_image,
        cmdline: if is_rescue {
            format!("{cmdline} {RESCUE_WORD}").trim_start().to_owned()
        } else if !config.attachments.secrets.is_empty() || state.is_incomplete(vm.id) {
            format!("{cmdline} {SECRETS_WORD}").trim_start().to_owned()
        } else {
            cmdline
        },
        image: config.pins.image,
        image_fs: config.pins.image_fs.clone(),
        volume: VolumePlan { size_bytes: config.spec.disk_mib.saturating_mul(1 << 20) },
        // Other VMs get those of their host: see `names`.
        resolvers: config.attachments.dns.clone(),
        nic: nics.next(),
        more_nics: nics.collect(),
        domains: domains(state, vm),
        workload: config.workload.filter(|_| !is_rescue).cloned().map(lost::planned),
        health: config
            .health
            .filter(|_| !is_rescue)
            .cloned()
            .map(|check| HealthCheck { command: lost::planned(check.command), ..check }),
        on_lease_end: match config.spec.placement.on_node_loss {
            OnNodeLoss::Restart | OnNodeLoss::Unknown(_) => OnLeaseEnd::Freeze,
            OnNodeLoss::Wait => OnLeaseEnd::RunOn,
        },
        // After its first run a fork boots from its own disk, like any other VM. Only then it can get
        // volumes that are not from its snapshot.
        fork: vm
            .fork
            .filter(|fork| {
                vm.epoch == fork.epoch && fork.begun.is_none_or(|start| vm.planned_start() <= start)
            })
            .filter(|fork| fork.with_volumes || vm.attachments.mounts.is_empty())
            .filter(|_| !state.needs_virtiofsd(&vm.project, config.attachments))
            .map(|fork| ForkPlan { of: fork.of, start: Start(fork.start), snapshot: fork.snapshot }),
        has_volume: vm.has_volume,
        growing: state.growing(vm),
        outbound: vm.attachments.outbound.clone(),
        isolated: vm.attachments.isolated,
        replace_grace_ms: vm.special().and_then(|special| special.grace_ms).or(vm.spec.stop_grace_ms),
        hostname: config.attachments.hostname.clone().unwrap_or_else(|| usual_hostname(&vm.name)),
        hosts: hosts(state, vm),
        ipv4_names_only: state.has_ipv4_names_only(vm),
        stack: Stack { volumes: stack::parts(&vm.attachments), ..stack::planned(config.attachments) },
        mounts: vm.attachments.disks().iter().filter_map(|mount| mount_plan(state, vm, mount)).collect(),
        shares: crate::share::planned(config.attachments),
        devices: config.spec.placement.devices.clone(),
        limits: LimitsPlan {
            disk_bps: config.attachments.limits.disk_bps,
            disk_iops: config.attachments.limits.disk_iops,
            nic_bps: config.attachments.limits.net_bps,
        },
        inactive: vm.inactive,
        idle_suspend_ms: vm.attachments.idle_suspend_ms,
    }
}

pub(crate) fn volume_plan(state: &State, volume: &VolumeRecord) -> NamedVolumePlan {
    let original = volume.copy_of.as_ref().filter(|_| !volume.exists);
    // The stored original has left a lost node. Like an import, the copy must not become an empty volume.
    let source = original.and_then(|of| state.volume(VolumeId::from_untyped(of.source())));
    let is_cut_off = volume.is_given_up()
        || source.is_some_and(|source| source.storage.is_some() && source.node != volume.node);
    NamedVolumePlan {
        id: volume.id.untyped(),
        name: volume.name.clone(),
        project: volume.project.clone(),
        size_bytes: volume.size_mib.saturating_mul(1 << 20),
        copy_of: original.filter(|of| of.saved.is_none() && !is_cut_off).map(|of| of.source()),
        import: (volume.import && !volume.exists) || is_cut_off,
        exists: volume.exists,
        shared: volume.shared,
        saved: original.and_then(|of| of.saved),
    }
}

/// The state keeps a volume as long as a VM mounts it.
fn mount_plan(state: &State, vm: &VmRecord, mount: &Mount) -> Option<MountPlan> {
    let volume = state.volume_named(&vm.project, &mount.volume)?;
    Some(MountPlan {
        volume: volume.id.untyped(),
        path: mount.path.clone(),
        read_only: mount.read_only,
        private: volume.snapshot,
        shared: volume.shared,
    })
}

/// Names for the guest's `/etc/hosts`.
fn hosts(state: &State, vm: &VmRecord) -> BTreeMap<String, IpAddr> {
    let hosts = vm.planned_config().attachments.hosts.iter();
    hosts.filter_map(|(name, to)| Some((name.clone(), host_address(state, vm, *to)?))).collect()
}

/// A VM without a network has no gateway.
fn host_address(state: &State, vm: &VmRecord, address: HostAddress) -> Option<IpAddr> {
    match address {
        HostAddress::Address(address) => Some(address),
        HostAddress::Gateway => Some(state.network(&vm.nic.as_ref()?.network)?.v4.gateway),
    }
}

/// The host name if it differs from the name of the VM. Older inits and many programs refuse underscores.
fn usual_hostname(name: &str) -> String {
    if name.contains('_') { name.replace('_', "-") } else { String::new() }
}

fn domains(state: &State, vm: &VmRecord) -> Option<Box<DomainsPlan>> {
    let attachments = vm.planned_config().attachments;
    let addresses = |all: &[HostAddress]| all.iter().filter_map(|to| host_address(state, vm, *to)).collect();
    let more_hosts =
        attachments.more_hosts.iter().map(|(name, all)| (name.clone(), addresses(all))).collect();
    let (search, options) = (attachments.dns_search.clone(), attachments.dns_options.clone());
    let domainname = attachments.domainname.clone().unwrap_or_default();
    let plan = DomainsPlan { domainname, name_options: NameOptions { search, options }, more_hosts };
    (plan != DomainsPlan::default()).then(|| Box::new(plan))
}

fn nic_plans(state: &State, vm: &VmRecord) -> Vec<NicPlan> {
    // Many network services, such as those that cloud-init of Debian 12 configures, need a gateway inside the
    // subnet. There the host answers for the neighbours.
    let has_own_init = vm.planned_config().workload.is_some_and(|workload| needs_process_1(&workload.args));
    let nics = state.nics_of(vm);
    let default_route = default_route(nics.iter().map(|(_, network, _)| *network));
    // With several nics, the prefixes tell the guest which one to use.
    let has_prefixes = has_own_init || nics.len() > 1;
    let plans = (0..=u8::MAX).zip(nics).map(|(index, (nic, network, wanted))| {
        let subnet = network.subnet_of(nic);
        let (v4, v6) = if has_prefixes { (subnet.prefix, network.v6.prefix) } else { (32, 128) };
        let gateways = [subnet.gateway, network.v6.gateway];
        NicPlan {
            spec: NicSpec {
                id: NicId::new(vm.id, index),
                network: network.plan_name().to_owned(),
                mac: wanted.mac.unwrap_or_else(|| nic.mac_at(index)),
                addresses: nic.addresses(),
                ports: vm.attachments.ports.iter().filter(|_| index == 0).map(port_spec).collect(),
                outbound: Default::default(),
                // The agent sets this while it has a VM marked as incoming.
                standby: false,
            },
            addresses: vec![(nic.v4.into(), v4), (nic.v6.into(), v6)],
            gateways: if usize::from(index) == default_route { gateways.into() } else { Vec::new() },
        }
    });
    plans.collect()
}

/// A published port for netd.
pub fn port_spec(port: &Port) -> PortSpec {
    PortSpec {
        protocol: match port.protocol {
            attachments::Protocol::Tcp | attachments::Protocol::Unknown(_) => Protocol::Tcp,
            attachments::Protocol::Udp => Protocol::Udp,
        },
        address: port.address,
        host: port.host,
        nic: port.vm,
        count: port.count,
    }
}
