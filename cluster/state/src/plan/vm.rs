//! The part of a plan for one VM or volume.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_agent_api::plan::{DomainsPlan, NicPlan, OnLeaseEnd};
use blixard_agent_api::{
    DiskPlan, Epoch, ForkPlan, LimitsPlan, MountPlan, NamedVolumePlan, Run, Start, VmPlan,
};
use blixard_api::attachments::{HostAddress, Mount, Port};
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::Desired;
use blixard_api::{VolumeId, attachments};
use blixard_netd_api::{NicId, NicSpec, PortSpec, Protocol};
use blixard_vmm_api::guest::RESCUE_WORD;
use blixard_vmm_api::guest::secret::SECRETS_WORD;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::health::HealthCheck;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::process_1::needs_process_1;

use crate::network::subnets::default_route;
use crate::secret::lost;
use crate::volume::stack;
use crate::{State, VmRecord, VolumeRecord, storage};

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
        volume: DiskPlan { size_bytes: config.spec.disk_mib.saturating_mul(1 << 20) },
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
            _ if state.standby_of(vm.id).is_some() => OnLeaseEnd::Freeze,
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
        standby: crate::standby::plan::of_vm(state, vm),
    }
}

pub(crate) fn volume_plan(state: &State, volume: &VolumeRecord) -> NamedVolumePlan {
    let original = volume.copy_of.as_ref().filter(|_| !volume.exists);
    // The stored original has left a lost node. Like an import, the copy must not become an empty volume.
    let source = original.and_then(|of| state.volume(VolumeId::from_untyped(of.source())));
    let is_cut_off = volume.is_given_up()
        || source.is_some_and(|source| source.storage.is_some() && source.node != volume.node);
    NamedVolumePlan {
        id: volume.id,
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
        volume: volume.id,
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

/// The host name if it differs from the name of the VM. Many programs refuse underscores.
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
