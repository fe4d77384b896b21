//! Derives the configuration of a VM from its plan: the reverse of `plan.rs`. Only what differs is changed,
//! because a plan does not show whether a value comes from the user or from the image.

use std::sync::Arc;

use blixard_agent_api::VmPlan;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_api::attachments::{self, Attachments, HostAddress, Mount, Port};
use blixard_api::health::{HealthSpec, HttpCheck};
use blixard_api::image::ImageConfig;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::VmSpec;
use blixard_netd_api::{PortSpec, Protocol};
use blixard_vmm_api::guest::secret::SECRETS_WORD;
use blixard_vmm_api::guest::{Command as Workload, RESCUE_WORD};
use blixard_vmm_api::health::HealthCheck;
use blixard_vmm_api::template::has_word;

use super::{HostVm, Note, Subject};
use crate::plan::vm::{port_spec, vm_plan};
use crate::secret::lost;
use crate::vm::apply::Content;
use crate::vm::running::SpecialStart;
use crate::vm::workload;
use crate::volume::stack;
use crate::{DEFAULT_KERNEL, ImageRecord, Pins, State, VmRecord};

/// The content of a VM that has no record. The image has no name yet.
pub(super) fn content(plan: &VmPlan) -> Content {
    let pins = Pins {
        image: plan.image,
        image_fs: plan.image_fs.clone(),
        kernel: plan.kernel,
        initramfs: plan.initramfs,
        module_image: plan.module_image,
        lacks_erofs: plan.image_fs == "ext4",
        parameters: Vec::new(),
    };
    Content { spec: VmSpec::of_image(""), pins, workload: None, health: None }
}

impl State {
    /// Gives a VM the configuration of its plan. Returns what the plan does not show.
    pub(super) fn adopt_config(&self, vm: &mut VmRecord, host: &HostVm, mounts: Vec<Mount>) -> Vec<Note> {
        let plan = &host.plan;
        vm.name.clone_from(&plan.name);
        Arc::make_mut(&mut vm.spec).disk_mib = plan.volume.size_bytes >> 20;
        adopt_ports_and_mounts(Arc::make_mut(&mut vm.attachments), plan, mounts);
        if let Some(wide) = &host.wide {
            wide.put_into(Arc::make_mut(&mut vm.attachments));
        }
        // A stored plan may lack the rules.
        if plan.outbound.is_some() {
            Arc::make_mut(&mut vm.attachments).outbound.clone_from(&plan.outbound);
        }
        Arc::make_mut(&mut vm.attachments).isolated |= plan.isolated;
        if plan.idle_suspend_ms.is_some() {
            Arc::make_mut(&mut vm.attachments).idle_suspend_ms = plan.idle_suspend_ms;
        }
        // The plan does not show whether the bound is that of the VM or of a volume.
        if let Some(standby) = plan.standby.filter(|_| !self.is_near_standby(vm)) {
            Arc::make_mut(&mut vm.spec).standby_ms = Some(standby.bound_ms);
            vm.running.iter_mut().for_each(|running| running.spec.standby_ms = Some(standby.bound_ms));
        }
        // The start has the recorded configuration, and a change still waits for the next one.
        if let Some(running) = &mut vm.running {
            running.spec.disk_mib = vm.spec.disk_mib;
            running.attachments.ports.clone_from(&vm.attachments.ports);
            running.attachments.idle_suspend_ms = vm.attachments.idle_suspend_ms;
            running.attachments.outbound.clone_from(&vm.attachments.outbound);
            running.attachments.isolated = vm.attachments.isolated;
            if plan.on_lease_end == OnLeaseEnd::RunOn
                && running.spec.placement.on_node_loss != OnNodeLoss::Wait
            {
                running.spec.placement.on_node_loss = OnNodeLoss::Wait;
                Arc::make_mut(&mut vm.spec).placement.on_node_loss = OnNodeLoss::Wait;
            }
            return Vec::new();
        }
        let mut unknown = Vec::new();
        let has_other_image = self.adopt_content(vm, plan);
        if has_word(&plan.cmdline, RESCUE_WORD) {
            vm.special = Some(SpecialStart { start: vm.start, rescue: true, grace_ms: None });
            unknown.extend(has_other_image.then_some(Note::UnknownWorkload));
        } else {
            let differs = has_other_image || (&vm.workload, &vm.health) != (&plan.workload, &plan.health);
            let is_lost = vm.workload.is_some() && plan.workload.as_ref().is_some_and(lost::is_replaced);
            if differs && !is_lost {
                let image = self.record_of_image(vm);
                adopt_workload(vm, plan, image.as_ref().map(|image| &image.config));
            }
            if !has_word(&plan.cmdline, SECRETS_WORD) {
                Arc::make_mut(&mut vm.attachments).secrets.clear();
            } else if vm.attachments.secrets.is_empty() {
                unknown.push(Note::UnknownSecrets);
            }
        }
        let derived = vm_plan(self, vm);
        adopt_settings(vm, plan, &derived);
        let node = self.node(vm.node).map(|node| node.name.as_str());
        crate::share::adopt(Arc::make_mut(&mut vm.attachments), &plan.shares, node);
        unknown
    }

    /// Gives a newer image a record in the VM's project, without which the VM could not be changed. Its
    /// settings are unknown, so it gets those of the VM's earlier image. The specification makes up for that.
    pub(super) fn adopt_image(&mut self, vm: &VmRecord, plan: &VmPlan, now_ms: u64) {
        let is_same = !vm.spec.image.is_empty() && vm.pins.image == plan.image;
        let name = plan.image.digest.to_string();
        if is_same || has_word(&plan.cmdline, RESCUE_WORD) || self.image_in(&vm.project, &name).is_some() {
            return;
        }
        let Workload { volumes, stop_signal, .. } = plan.workload.clone().unwrap_or_default();
        let earlier = self.record_of_image(vm).map(|image| image.config.clone()).unwrap_or_default();
        let stop_signal = stop_signal.map(|number| number.to_string()).unwrap_or_default();
        let config = ImageConfig { volumes, stop_signal, ..earlier };
        let image = ImageRecord::unnamed(&vm.project, plan.image, &plan.image_fs, config, now_ms);
        self.adopt_image_record(image);
        self.touch_keepers(plan.image.digest);
        let used = self.image_usage(&vm.project);
        if self.image_quota(&vm.project).is_some_and(|limit| limit < used) {
            self.set_image_quota(&vm.project, Some(used)).ok();
            self.note(Subject::Quota(vm.project.clone()), Note::QuotaRaised);
        }
    }

    /// Takes over image and kernel. Returns whether the image is another one.
    fn adopt_content(&self, vm: &mut VmRecord, plan: &VmPlan) -> bool {
        let is_new = vm.spec.image.is_empty();
        let has_other_image = is_new || vm.pins.image != plan.image;
        let planned = (plan.kernel, plan.initramfs, plan.module_image);
        if is_new || (vm.pins.kernel, vm.pins.initramfs, vm.pins.module_image) != planned {
            let same = self.kernels().filter(|it| (it.kernel, it.initramfs, it.module_image) == planned);
            vm.pins = content(plan).pins.into();
            if let Some(kernel) = same.min_by_key(|kernel| kernel.name != DEFAULT_KERNEL) {
                vm.pins = Pins::with_kernel(plan.image, plan.image_fs.clone(), kernel).into();
                Arc::make_mut(&mut vm.spec).kernel =
                    Some(kernel.name.clone()).filter(|it| it != DEFAULT_KERNEL);
            }
        }
        if has_other_image {
            let pins = Arc::make_mut(&mut vm.pins);
            (pins.image, pins.image_fs) = (plan.image, plan.image_fs.clone());
            let name =
                self.record_of_image(vm).map_or_else(|| plan.image.digest.to_string(), |it| it.name.clone());
            Arc::make_mut(&mut vm.spec).image = name;
        }
        has_other_image
    }
}

fn adopt_ports_and_mounts(attachments: &mut Attachments, plan: &VmPlan, mounts: Vec<Mount>) {
    let ports = plan.nic.as_ref().map_or(&[][..], |nic| &nic.spec.ports);
    if attachments.ports.iter().map(port_spec).collect::<Vec<_>>() != ports {
        // Without a memo, a port that is newer than the backup answers only on its host.
        let earlier = std::mem::replace(&mut attachments.ports, ports.iter().map(port).collect());
        attachments.keep_scopes(&earlier);
    }
    let mounts = stack::mounts(mounts, &plan.stack.volumes);
    let known =
        attachments.mounts.iter().map(|mount| Mount { size_mib: None, storage: None, ..mount.clone() });
    if known.collect::<Vec<_>>() != mounts {
        attachments.mounts = mounts;
    }
}

fn port(spec: &PortSpec) -> Port {
    let protocol = match spec.protocol {
        Protocol::Tcp => attachments::Protocol::Tcp,
        Protocol::Udp => attachments::Protocol::Udp,
    };
    Port { address: spec.address, host: spec.host, ..Port::anywhere(spec.nic, spec.count, protocol) }
}

/// `derived` is the plan that the record would give. Name servers are left out, because a node adds its own.
fn adopt_settings(vm: &mut VmRecord, plan: &VmPlan, derived: &VmPlan) {
    let spec = Arc::make_mut(&mut vm.spec);
    (spec.vcpus, spec.memory_mib) = (plan.vcpus, plan.memory_mib);
    spec.placement.devices.clone_from(&plan.devices);
    spec.placement.on_node_loss = match plan.on_lease_end {
        OnLeaseEnd::Freeze if plan.standby.is_none() => OnNodeLoss::Restart,
        OnLeaseEnd::Freeze | OnLeaseEnd::RunOn => OnNodeLoss::Wait,
    };
    if derived.cmdline != plan.cmdline {
        let is_added = |word: &&str| {
            [RESCUE_WORD, SECRETS_WORD].contains(word) || vm.pins.parameters.iter().any(|known| known == word)
        };
        spec.cmdline = plan.cmdline.split(' ').filter(|word| !is_added(word)).collect::<Vec<_>>().join(" ");
    }
    let attachments = Arc::make_mut(&mut vm.attachments);
    stack::adopt(attachments, &plan.stack);
    if derived.hostname != plan.hostname {
        attachments.hostname = Some(plan.hostname.clone()).filter(|name| !name.is_empty());
    }
    let domains = *plan.domains.clone().unwrap_or_default();
    attachments.domainname = Some(domains.domainname).filter(|name| !name.is_empty());
    attachments.dns_search = domains.name_options.search;
    attachments.dns_options = domains.name_options.options;
    if derived.domains != plan.domains {
        let given = |all: Vec<_>| all.into_iter().map(HostAddress::Address).collect();
        attachments.more_hosts =
            domains.more_hosts.into_iter().map(|(name, all)| (name, given(all))).collect();
    }
    if derived.hosts != plan.hosts {
        let hosts = plan.hosts.iter().map(|(name, address)| (name.clone(), HostAddress::Address(*address)));
        attachments.hosts = hosts.collect();
    }
    let limits = &mut attachments.limits;
    (limits.disk_bps, limits.disk_iops) = (plan.limits.disk_bps, plan.limits.disk_iops);
    limits.net_bps = plan.limits.nic_bps;
}

/// The VM gets exactly the planned workload. The specification follows, so that a later change keeps it.
fn adopt_workload(vm: &mut VmRecord, plan: &VmPlan, image: Option<&ImageConfig>) {
    let (expected, check) = match image {
        Some(image) => (workload::effective(image, &vm.spec), workload::health(image, &vm.spec)),
        None => (vm.workload.take(), vm.health.take()),
    };
    (vm.workload, vm.health) = (plan.workload.clone(), plan.health.clone());
    let spec = Arc::make_mut(&mut vm.spec);
    let expected = expected.unwrap_or_default();
    let Workload { args, env, cwd, user, process, .. } = plan.workload.clone().unwrap_or_default();
    if process != expected.process {
        spec.process = *process;
    }
    if args != expected.args {
        let rest = image.and_then(|image| args.strip_prefix(image.entrypoint.as_slice()));
        spec.entrypoint = rest.is_none().then(Vec::new);
        spec.command = Some(rest.unwrap_or(&args).to_vec());
    }
    spec.env.retain(|name, _| env.contains_key(name));
    spec.env.extend(env.into_iter().filter(|(name, value)| expected.env.get(name) != Some(value)));
    if cwd != expected.cwd {
        spec.cwd = Some(cwd).filter(|cwd| !cwd.is_empty());
    }
    if user != expected.user {
        spec.user = Some(user).filter(|user| !user.is_empty());
    }
    if health_spec(check.as_ref()) != health_spec(plan.health.as_ref()) {
        spec.health = Some(health_spec(plan.health.as_ref()));
    }
}

fn health_spec(check: Option<&HealthCheck>) -> HealthSpec {
    let Some(check) = check else { return HealthSpec { command: Some(Vec::new()), ..HealthSpec::default() } };
    let (port, path) = check.probe.clone().map_or((None, None), |probe| (Some(probe.port), probe.path));
    HealthSpec {
        command: port.is_none().then(|| check.command.args.clone()),
        tcp: port.filter(|_| path.is_none()),
        http: path.map(|path| HttpCheck { port, path: Some(path) }),
        interval_ms: Some(check.interval_ms),
        timeout_ms: Some(check.timeout_ms),
        retries: Some(check.retries),
        start_period_ms: Some(check.start_period_ms),
        start_interval_ms: check.start_interval_ms,
    }
}
