//! The step that launches a VMM: opens what the VM needs, records the launch, and starts a new VMM or takes
//! over a spare one.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use blixard_agent_api::report::StepTime;
use blixard_agent_api::{BlobRef, VmPlan};
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::WAY_OUT;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::standby::Tracking;

use super::planned::{mtu, plan, slot};
use super::serving;
use crate::failure::Failure;
use crate::host::spares::Kind;
use crate::host::{Host, HostCheck};
use crate::jail::JailedProcess;
use crate::launch::spare::SpareOrigin;
use crate::launch::{self, Invocation, Jail, Origin, Resources};
use crate::ledger::Position;
use crate::named::attach;
use crate::record::{ProcessId, Record, Slot};
use crate::shape::Shape;
use crate::spare_vmms::{self, Claimed};
use crate::system::{monotonic_us, unix_ms};
use crate::template_files::Template;
use crate::vmm_watch::VmmProcess;
use crate::{exit, passthrough, periods, process, snapshot, template, tracking, vm_disks, vmm_link};

/// In the report of a warm start: the part of the launch that opens the template.
const TEMPLATE_STEP: &str = "template";
/// The same part once more, if the template has the VM's image.
const IMAGE_STEP: &str = "image-template";
/// The part of the launch that hands the VM over to a spare VMM.
const SPARE_STEP: &str = "spare";

pub(super) fn name_options(host: &Host) -> NameOptions {
    host.core().plan.as_ref().map(|plan| plan.name_options.clone()).unwrap_or_default()
}

pub(super) fn swap_counter(host: &Host, vm: VmId) -> Option<OwnedFd> {
    host.cgroups.as_ref().ok()?.as_ref()?.swap_counter(vm)
}

pub(super) fn open_content(host: &Host, blob: &BlobRef) -> Result<OwnedFd, Failure> {
    // The check of content may have just removed a damaged file, which the node then sends again.
    host.store
        .open_blob(blob)
        .map_err(|error| if host.store.has(blob) { Failure::of(&error) } else { Failure::temporary(&error) })
}

/// Opens the files from which a guest boots.
fn open_kernel(host: &Host, plan: &VmPlan) -> Result<Vec<OwnedFd>, Failure> {
    let init = host.init.as_ref().map_err(|reason| Failure::refused_by_host(reason.clone()))?;
    let init = init.open().map_err(|e| Failure::temporary(&e))?;
    Ok(vec![open_content(host, &plan.kernel)?, open_content(host, &plan.initramfs)?, init])
}

/// Opens the template from which a VM starts; `None` if it does not start warm.
fn open_template(host: &Host, plan: &VmPlan) -> Option<template::Opened> {
    let begin_us = monotonic_us();
    let must_boot = host.core().vms.get(&plan.vm).is_some_and(|entry| entry.start.must_boot);
    let template = (!must_boot).then(|| template::open(host, plan)).flatten();
    host.change(plan.vm, |entry| {
        entry
            .start
            .times
            .retain(|time| ![TEMPLATE_STEP, IMAGE_STEP, SPARE_STEP].contains(&time.step.as_str()));
        if let Some(template) = &template {
            let (has_image, end_us) = (template.shape.image.is_some(), monotonic_us());
            entry.start.times.push(StepTime { step: TEMPLATE_STEP.into(), begin_us, end_us });
            entry.start.times.extend(has_image.then(|| StepTime {
                step: IMAGE_STEP.into(),
                begin_us,
                end_us,
            }));
        }
        entry.start.must_boot = template.is_none();
        entry.start.template = template.as_ref().map(|template| template.shape.clone());
    });
    template
}

pub(super) fn jail<'a>(host: &'a Host, vm: VmId, slot: Slot, root: &'a Path) -> Result<Jail<'a>, Failure> {
    let program = host.program.as_ref().map_err(|reason| Failure::refused_by_host(reason.clone()))?;
    let cgroup = match &host.cgroups {
        Ok(Some(tree)) => Some(tree.open_leaf(vm).map_err(|e| Failure::of(&e))?),
        _ => None,
    };
    Ok(Jail { program, root, identity: host.config.uid_base.saturating_add(slot), cgroup })
}

/// Opens and locks the disks of a VM. A suspended VM has no lock on its own ones. They are checked last,
/// because its suspension is recorded before its locks end.
pub(super) fn open_disks(host: &Host, plan: &VmPlan) -> Result<Vec<OwnedFd>, Failure> {
    let opened = attach::open_disks(host, plan)?;
    let core = host.core();
    for disk in vm_disks::planned(plan).into_iter().filter(|disk| disk.volume != plan.vm) {
        let conflicts = |(vm, only_reads): &(VmId, bool)| *vm != plan.vm && !(*only_reads && disk.read_only);
        if let Some((holder, _)) = core.holders_of(disk.volume).find(conflicts) {
            let (volume, holder) = (core.named.label(disk.volume), core.name_of(holder).unwrap_or_default());
            let reason =
                format!("the volume {volume} is in use by the VM {holder}, which is suspended or asleep");
            return Err(Failure::new(reason, false));
        }
    }
    Ok(opened)
}

pub(super) fn track_for_standby(
    host: &Host,
    plan: &VmPlan,
    wakes: bool,
) -> Result<Option<Tracking>, Failure> {
    let tracking = periods::before_launch(host, plan, wakes);
    Ok(tracking.map_err(|error| format!("cannot track its disks for their standby: {error}"))?)
}

/// Takes the TAPs for a VMM. After a failed attempt the nics are opened again, unless the agent `keeps` them.
pub(super) fn take_taps(host: &Host, vm: VmId, keeps: bool) -> Vec<OwnedFd> {
    host.change(vm, |entry| {
        let copies = entry.taps.iter().filter(|_| keeps).map(|tap| tap.try_clone().ok());
        entry.sleep.taps = copies.collect::<Option<_>>().unwrap_or_default();
        std::mem::take(&mut entry.taps)
    })
}

pub(super) fn vhost(host: &Host, plan: &VmPlan) -> Option<Vec<OwnedFd>> {
    let is_allowed = launch::can_use_vhost(plan) && !host.config.no_vhost_net;
    is_allowed.then(|| plan.nics().map(|_| launch::vhost_net()).collect()).flatten()
}

/// Watches a VMM that has just been started.
pub(super) fn attach_vmm(host: &Host, vm: VmId, process: JailedProcess) -> Result<ProcessId, Failure> {
    let JailedProcess { pid, pidfd, stderr } = process;
    vmm_link::attach(host, vm, VmmProcess { pid, pidfd, stderr: Some(stderr) }).map_err(|error| {
        // The agent would not notice the end of a VMM that it does not watch.
        let state = host.change(vm, |entry| std::mem::take(&mut entry.vmm));
        if let Some(Err(error)) = state.running().map(|vmm| process::kill(&vmm.process.pidfd)) {
            tracing::error!(%vm, %error, "cannot kill a VMM that cannot be watched");
        }
        Failure::temporary(&error)
    })?;
    // Rules that changed after the nics were opened have not reached netd, because the VM did not run.
    let mut core = host.core();
    if core.republished.contains(&vm) && core.planned.get(&vm).is_some_and(|plan| plan.has_outbound()) {
        core.checks.soon(HostCheck::Nics);
    }
    drop(core);
    // If the start time cannot be read, the VMM has ended already, and its end is handled next.
    Ok(ProcessId { pid, started: process::started(pid).unwrap_or(0) })
}

/// Refuses saved memory that the VMM would refuse. The launch would use a fork's snapshot up.
pub(super) fn check_processor(host: &Host, vm: VmId) -> Result<(), Failure> {
    let why = host.why_unfit(&host.core(), vm);
    why.map_or(Ok(()), |why| Err(Failure::permanent(why)))
}

/// Takes a spare VMM for a VM that starts from this template, or boots.
fn claim_spare(host: &Host, plan: &VmPlan, warm_from: Option<(Shape, Arc<Template>)>) -> Option<Claimed> {
    let VmPlan { vm, vcpus, memory_mib, .. } = *plan;
    host.core().spares.launched_mib = memory_mib;
    let has_had_spare = host.core().vms.get(&vm).is_some_and(|entry| entry.start.spare.is_some());
    match warm_from {
        // This launch repeats one that has failed in a spare.
        _ if has_had_spare => None,
        Some((shape, template)) => spare_vmms::claim(host, vm, Kind::Warm(Box::new(shape)), Some(&template)),
        // These cannot repeat a launch after a spare has failed, or need another jail.
        None if plan.fork.is_some() || plan.needs_virtiofsd() || !plan.devices.is_empty() => None,
        None => spare_vmms::claim(host, vm, Kind::Blank { vcpus, memory_mib }, None),
    }
}

/// Lets a guest run once its launch is on disk, at `position` of the ledger. A spare builds the VM meanwhile.
fn start_vmm(
    host: &Host,
    plan: &VmPlan,
    invocation: Invocation,
    spare: Option<Claimed>,
    (jail, position): (&Jail<'_>, Position),
) -> Result<(JailedProcess, Option<(SpareOrigin, StepTime)>), Failure> {
    let begin_us = monotonic_us();
    let spare = spare.and_then(|spare| spare.hand_over(host, plan.vm, &invocation));
    let handover = StepTime { step: SPARE_STEP.into(), begin_us, end_us: monotonic_us() };
    // If a power loss erased the record, the start could run twice.
    host.ledger.sync_to(position)?;
    // Opening files and flushing take time, so the lease may have ended since this step was chosen. The step
    // is chosen again when the lease is renewed.
    if !host.freezer.allows(plan) {
        return Err(Failure::new("the lease of this host has ended", false));
    }
    Ok(match spare.and_then(Claimed::release) {
        Some(spare) => (spare.process, Some((spare.origin, handover))),
        None => (invocation.launch(jail)?, None),
    })
}

pub(super) fn launch_vmm(host: &Host, vm: VmId) -> Result<(), Failure> {
    let mut plan = plan(host, vm)?;
    check_processor(host, vm).map_err(|it| Failure { reason: format!("{}; {WAY_OUT}", it.reason), ..it })?;
    // A restored cluster does not know the volumes of a newer snapshot. A launch would use the snapshot up.
    if plan.fork.is_some_and(|fork| snapshot::count_mounts(host, &fork) > plan.mounts.len()) {
        return Err(Failure::permanent("its snapshot has volumes that the cluster does not know"));
    }
    // A fork has the disks of its parent, which may have been started without the disk of modules.
    if let Some(fork) = &plan.fork
        && plan.module_image.is_some()
        && !snapshot::has_disk(host, fork, launch::MODULES_DISK).map_err(|e| Failure::temporary(&e))?
    {
        plan = Arc::new(VmPlan { module_image: None, ..VmPlan::clone(&plan) });
    }
    let root = host.config.run.join("jail");
    let jail = jail(host, vm, slot(host, vm)?, &root)?;
    let template = open_template(host, &plan);
    let is_warm = template.is_some();
    let warm_from = template.as_ref().map(|opened| (opened.shape.clone(), Arc::clone(&opened.template)));
    let (source, working_set) = match (template, &plan.fork) {
        (Some(template), _) => (template.files.into(), template.working_set),
        // A flush for another fork may be moving the snapshot.
        (None, Some(fork)) => (snapshot::open(host, fork).map_err(|e| Failure::temporary(&e))?.into(), None),
        (None, None) => (open_kernel(host, &plan)?, None),
    };
    let image = open_content(host, &plan.image)?;
    let module_image = plan.module_image.map(|blob| open_content(host, &blob)).transpose()?;
    let volumes = open_disks(host, &plan)?;
    let is_here = |other: VmId| host.core().planned.contains_key(&other);
    let devices = passthrough::claim(vm, &host.config.devices, &plan.devices, &host.config.state, is_here)?;
    let file_systems = serving::start_daemons(host, &plan, false)?;
    // This comes after the volumes, because the launch is repeated while another VM has one of them.
    let spare = claim_spare(host, &plan, warm_from);
    let (start, slot) = (plan.start, slot(host, vm)?);
    // The cluster counts running time from `Begin`, so a long queue would reset the restart backoff.
    if host.core().vms.get(&vm).is_some_and(|entry| entry.comes_from_queue(start)) {
        host.record_begin(vm, start, unix_ms())?;
    }
    tracking::before_launch(host, &plan)
        .map_err(|e| format!("cannot track the changes of its disks: {e}"))?;
    let standby = track_for_standby(host, &plan, false)?;
    // If the agent dies before it records the process, the next one finds out here whether the VMM has run.
    launch::clear_exit_record(&host.config.files_of(vm))?;
    let outdated = host.core().recorded(vm).filter(|recorded| recorded.image != Some(plan.image)).cloned();
    if let Some(mut recorded) = outdated {
        recorded.image = Some(plan.image);
        host.record(recorded.admission(vm))?;
    }
    let (boot, writes) = (host.boot_id.clone(), vm_disks::to_record(&plan));
    let position = host.record(Record::Launching { vm, start, boot, writes })?;
    // A VM takes the slot of its spare VMM.
    let jail = Jail { identity: host.config.uid_base.saturating_add(slot), ..jail };
    let cpu = host.core().plan.as_ref().and_then(|plan| plan.cpu.clone());
    let cpu = crate::cpu::for_new_guest(cpu, host.cpu.get());
    let resources = Resources {
        sockets: &host.config.sockets_of(vm),
        files: &host.config.files_of(vm),
        slot,
        origin: if is_warm { Origin::Template } else { Origin::Plan },
        source,
        image,
        working_set,
        volumes,
        file_systems,
        devices,
        module_image,
        swap_counter: swap_counter(host, vm),
        taps: take_taps(host, vm, plan.idle_suspend_ms.is_some()),
        vhost: vhost(host, &plan),
        mtu: mtu(host, &plan),
        name_options: name_options(host),
        cpu,
        standby,
    };
    let invocation = launch::invocation(&plan, resources).map_err(Failure::from);
    let launched = invocation.and_then(|it| start_vmm(host, &plan, it, spare, (&jail, position)));
    let (process, from_spare) = launched.inspect_err(|_| {
        if let Err(failure) = exit::never_launched(host, vm) {
            tracing::warn!(%vm, reason = failure.reason, "cannot record that no VMM was launched");
        }
    })?;
    let (origin, handover) = from_spare.unzip();
    host.change(vm, |entry| {
        entry.start.spare = origin;
        entry.start.times.extend(handover);
    });
    let process = attach_vmm(host, vm, process)?;
    host.record(Record::Launched { vm, start, process })?;
    tracing::info!(%vm, pid = process.pid, start = start.0, "VMM started");
    host.core().named.unwant_images(&plan);
    host.core().wants_spare_disks = true;
    host.spare_wanted.notify_one();
    if plan.fork.is_some()
        && let Err(error) = snapshot::release(host, vm, false)
    {
        tracing::warn!(%vm, %error, "cannot note that the VM no longer needs its snapshot");
    }
    Ok(())
}
