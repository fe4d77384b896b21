//! Steps that save the memory of a VM, and that give it up again.

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::{Inactive, Run, VmPlan};
use blixard_vmm_api::control::{Phase, Reply, Request};
use blixard_vmm_api::guest::secret::SECRETS_WORD;
use blixard_vmm_api::snapshot::{SnapshotKind, pre_copy};
use blixard_vmm_api::{ExitReason, VmId};

use super::pausing::Exclusive;
use super::planned::plan;
use super::streaming::{self, Saving};
use crate::cgroup::Limits;
use crate::disk::Space;
use crate::error::sentence;
use crate::failure::Failure;
use crate::host::Host;
use crate::record::{Record, SavedMemory, StartOutcome};
use crate::system::unix_ms;
use crate::vm::{StopRequest, VmmState};
use crate::vmm_call::{CallError, VmmCall};
use crate::vmm_watch::Watched;
use crate::{durable, exit, guest_stream, named, process, saved, sleep, tracking, vm_disks, vmm_link};

/// How long a VMM may take to write the memory of a small VM.
const WRITE_TIME_BASE: Duration = Duration::from_secs(300);
/// The time that each MiB of memory adds. It allows for a disk that writes 20 MiB/s.
const WRITE_TIME_PER_MIB: Duration = Duration::from_millis(50);
/// Time until the next attempt. Each one may write all memory and pause the guest.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// How long a VMM may take to write its exit record.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

fn cannot<E: std::error::Error>(operation: &'static str) -> impl Fn(E) -> String {
    move |error| format!("cannot {operation}: {}", sentence(&error))
}

/// The step succeeds even if the suspension fails, because the VM then keeps running and may need other
/// steps.
pub(super) fn suspend(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    let Some(guest) = Exclusive::take(host, vm) else { return Ok(()) };
    if !host.core().begin_saving(vm) {
        return Ok(());
    }
    let set_limits = |limits: &Limits| match &host.cgroups {
        Ok(Some(tree)) => tree.limit(vm, limits).map_err(cannot("change its memory limit")),
        _ => Ok(()),
    };
    let limits = Limits::of_plan(&plan, &host.config.devices);
    // The pages of the file are charged to the VMM.
    let result = check(host, &plan)
        .and_then(|()| set_limits(&limits.with_room(u64::from(plan.memory_mib) << 20)))
        .and_then(|()| save(host, &plan, &guest));
    if let Err(reason) = set_limits(&limits) {
        tracing::warn!(%vm, reason, "the VM keeps a higher memory limit");
    }
    if result != Ok(true) && !host.core().stays_paused(vm) && guest.set_phase(Phase::Running).is_err() {
        vmm_link::set_interrupted(host, vm);
    }
    let retry_at = Instant::now() + RETRY_PAUSE;
    match &result {
        Ok(is_saved) => tracing::info!(%vm, is_saved, "suspension ended"),
        Err(reason) => {
            tracing::warn!(%vm, reason, "cannot suspend the VM");
            host.check_at(retry_at, vm);
        }
    }
    host.change(vm, |entry| {
        entry.is_saving = false;
        entry.sleep.restart();
        entry.start.not_suspended = result.err().map(|reason| (reason, retry_at));
    });
    Ok(())
}

fn check(host: &Host, plan: &VmPlan) -> Result<(), String> {
    if !plan.devices.is_empty() {
        return Err("the state of its devices cannot be saved".into());
    }
    let can_migrate =
        host.core().vms.get(&plan.vm).and_then(|it| it.vmm.status()).is_some_and(|it| it.can_migrate);
    if !(can_migrate || plan.needs_virtiofsd() && streaming::is_known_to_vmm(host, plan)) {
        return Err("an older version has started it; restart it first".into());
    }
    if host.core().vms.get(&plan.vm).is_none_or(|entry| entry.named_volumes() != vm_disks::to_record(plan)) {
        return Err("its volumes have changed since its start; restart it first".into());
    }
    // A full disk would also pause the other VMs.
    let free_mib = Space::of(&host.config.files_of(plan.vm)).free_bytes >> 20;
    if free_mib < u64::from(plan.memory_mib) {
        return Err(format!(
            "its memory may need {} MiB, and the host has {free_mib} MiB free",
            plan.memory_mib
        ));
    }
    Ok(())
}

/// Returns false if the VM is needed meanwhile. The guest may be paused in any case.
fn save(host: &Host, plan: &VmPlan, guest: &Exclusive<'_>) -> Result<bool, String> {
    let vm = plan.vm;
    let asleep = plan.inactive != Some(Inactive::Suspended);
    let last_use = host.core().vms.get(&vm).and_then(|entry| entry.sleep.last_use);
    let is_unused = || {
        let unchanged = |(before, _)| sleep::usage(host, plan).is_some_and(|now| !now.is_after_use(&before));
        !asleep || last_use.is_some_and(unchanged)
    };
    let disks = saved::disks_of(plan);
    let claims = host.core().claims(&disks);
    let has_secrets = has_secrets(host, plan).map_err(cannot("read its status"))?;
    let key =
        has_secrets.then(|| host.current_key(vm).ok_or("the node has sent no key to encrypt its secrets"));
    let (key, is_stream) = (key.transpose()?, has_secrets || plan.needs_virtiofsd());
    let cpu = crate::cpu::of_guest(&host.config.sockets_of(vm));
    let files = create_files(host, vm)?;
    let [_, memory] = &files;
    let deadline = deadline_for(plan);
    if host.core().vms.get(&vm).and_then(|it| it.vmm.status()).is_some_and(|it| it.phase == Phase::Running) {
        let memory = (!is_stream).then_some(memory);
        flush_guest(host, vm);
        copy_ahead(host, vm, memory, deadline);
        // A request that comes during the pause waits for the flush in it, so little must be left for that.
        flush(host, plan, &files)?;
        copy_ahead(host, vm, memory, deadline);
    }
    if !is_unused() {
        return Ok(false);
    }
    guest.set_phase(Phase::Paused).map_err(cannot("pause it"))?;
    // A client that has its acknowledgement sends no further packet while it waits for the answer.
    if !is_unused() {
        return Ok(false);
    }
    let streamed = if is_stream {
        let saving = Saving { host, plan, deadline, asleep, is_wanted: &is_unused };
        let saved = saving.save(&files, key.as_ref()).map_err(cannot("write its memory"))?;
        let Some(streamed) = saved else { return Ok(false) };
        Some(streamed)
    } else {
        take_snapshot(host, plan, &files, deadline).map(|()| None)?
    };
    flush(host, plan, &files)?;
    let (health, requests) = {
        let core = host.core();
        let entry = core.vms.get(&vm);
        (entry.and_then(|it| it.vmm.status()?.health.clone()), entry.map(|it| it.sleep.requests))
    };
    let machine = saved::machine_of(plan);
    let memory = SavedMemory { asleep, disks, claims, machine, health, streamed, cpu };
    let recorded = host.amend(vm, |recorded| recorded.saved = Some(Box::new(memory)));
    // From here on a request has the VM woken. One that came in between would not.
    host.change(vm, |entry| {
        let before = last_use.map(|(usage, _)| usage.requests).or(requests);
        entry.sleep.is_wanted = Some(entry.sleep.requests) != before;
    });
    let position = recorded.map_err(cannot("record the suspension"))?;
    if let Err(error) = host.ledger.sync_to(position) {
        // Without its files the record has no effect, even if it has reached the disk.
        remove_files(host, vm).map_err(|failure| failure.reason)?;
        return Err(cannot("record the suspension")(error));
    }
    Ok(true)
}

/// The VMM is asked too, because a restored cluster may not know what a running guest has got.
fn has_secrets(host: &Host, plan: &VmPlan) -> Result<bool, CallError> {
    let vmm = VmmCall::connect(&host.config.sockets_of(plan.vm))?;
    let Reply::Status(status) = vmm.ask(&Request::Status, &[], deadline_for(plan))? else {
        return Err(CallError::Confused);
    };
    Ok(status.has_secrets || plan.cmdline.split(' ').any(|word| word == SECRETS_WORD))
}

/// When all memory of a VM must be written or read.
pub(super) fn deadline_for(plan: &VmPlan) -> Instant {
    Instant::now() + WRITE_TIME_BASE + WRITE_TIME_PER_MIB * plan.memory_mib
}

fn take_snapshot(host: &Host, plan: &VmPlan, files: &[File; 2], deadline: Instant) -> Result<(), String> {
    let (request, passed) = (Request::Snapshot(SnapshotKind::Full), files.each_ref().map(AsFd::as_fd));
    let vmm = VmmCall::connect(&host.config.sockets_of(plan.vm));
    vmm.and_then(|vmm| vmm.ask(&request, &passed, deadline)).map_err(cannot("write its memory"))?;
    for (file, most) in files.iter().zip([saved::STATE_BYTES_MAX as u64, u64::from(plan.memory_mib) << 20]) {
        if file.metadata().map_err(cannot("read the size of its memory"))?.len() > most {
            return Err("its VMM has written more than the VM has".into());
        }
    }
    Ok(())
}

/// New files, because a VMM that has continued from older ones has those mapped.
fn create_files(host: &Host, vm: VmId) -> Result<[File; 2], String> {
    host.change(vm, |entry| entry.observed.memory = true);
    let create = |path| {
        durable::remove_file(path)?;
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
    };
    let wrong = cannot("create a file for its memory");
    let [state, memory] = &saved::paths(&host.config, vm);
    Ok([create(state).map_err(&wrong)?, create(memory).map_err(&wrong)?])
}

/// This may fail. The disks then lack cached writes if the guest never continues.
fn flush_guest(host: &Host, vm: VmId) {
    if let Err(error) = guest_stream::flush(&host.config.sockets_of(vm)) {
        tracing::info!(%vm, error = sentence(&error), "suspending a guest that has not flushed its disks");
    }
}

/// Copies the memory of a guest while it still runs. This may fail, and the pause is longer then.
fn copy_ahead(host: &Host, vm: VmId, memory: Option<&File>, deadline: Instant) {
    let (Some(memory), sockets) = (memory, host.config.sockets_of(vm)) else { return };
    let copied = VmmCall::connect(&sockets).and_then(|vmm| {
        pre_copy(|| match vmm.ask(&Request::PreCopy, &[memory.as_fd()], deadline)? {
            Reply::PreCopied { left_bytes } => Ok(left_bytes),
            _ => Err(CallError::Confused),
        })
    });
    if let Err(error) = copied {
        tracing::info!(%vm, error = sentence(&error), "cannot copy its memory in advance");
    }
}

/// After a power loss, the disks must have all that the guest believes it has written.
fn flush(host: &Host, plan: &VmPlan, files: &[File; 2]) -> Result<(), String> {
    let wrong = cannot("flush its memory");
    files.iter().try_for_each(File::sync_all).map_err(&wrong)?;
    let folder = host.config.files_of(plan.vm);
    File::open(&folder)
        .and_then(|it| it.sync_all())
        .and_then(|()| durable::sync_folder_of(&folder))
        .map_err(&wrong)?;
    for disk in vm_disks::planned(plan).into_iter().filter(|disk| !disk.read_only) {
        let file = File::from(host.disks.open_to_read(disk.volume).map_err(cannot("open its disk"))?);
        file.sync_all().map_err(cannot("flush its disk"))?;
    }
    Ok(())
}

/// Asks instead of killing, because the exit record has the changes for the next backup.
pub(super) fn close_vmm(host: &Host, vm: VmId) -> Result<(), Failure> {
    let Some(_guest) = Exclusive::take(host, vm) else { return Ok(()) };
    let deadline = Instant::now() + CLOSE_TIME_MAX;
    let vmm = host.change(vm, |entry| {
        let vmm = entry.vmm.running_mut()?;
        vmm.stop = Some(StopRequest::Flushing { deadline });
        Some((vmm.link.clone().filter(|_| vmm.frozen != Some(true)), Arc::clone(&vmm.process)))
    });
    host.check_at(deadline, vm);
    match vmm {
        Some((link, vmm)) if link.as_ref().is_none_or(|link| link.send(&Request::Kill).is_err()) => {
            process::kill(&vmm.pidfd).map_err(|error| Failure::temporary(&error))
        }
        _ => Ok(()),
    }
}

/// Handles the end of a VMM that is not the end of its start.
pub(super) fn forget_vmm(host: &Host, vm: VmId) {
    if host.core().saved(vm).is_some() {
        tracking::after_exit(host, vm);
        crate::periods::after_exit(host, vm);
    }
    named::stored::after_exit(host, vm);
    let reason = exit::reason(host, vm);
    host.change(vm, |entry| {
        if let VmmState::Exited(vmm) = std::mem::take(&mut entry.vmm)
            && entry.recorded.as_ref().is_some_and(|recorded| recorded.arrival.is_some())
        {
            entry.receiving.stream = None;
            entry.receiving.failure = Some(format!("its VMM has ended: {}", reason.unwrap_or(vmm.outcome)));
        }
        (entry.start.spare, entry.start.template) = (None, None);
        entry.taps = std::mem::take(&mut entry.sleep.taps);
    });
}

/// Has the VM woken as soon as one of its TAPs has a packet.
pub(super) fn listen(host: &Host, vm: VmId) -> Result<(), Failure> {
    host.watch.drop_taps_of(vm);
    let copies = host.change(vm, |entry| {
        entry.sleep.is_listening = true;
        entry.taps.iter().map(|tap| tap.try_clone()).collect::<std::io::Result<Vec<_>>>()
    });
    let watch = |tap| host.watch.add(Watched::Tap(vm, Arc::new(tap)));
    copies.and_then(|copies| copies.into_iter().try_for_each(watch)).map_err(|error| {
        host.change(vm, |entry| entry.sleep.is_listening = false);
        Failure::temporary(&error)
    })
}

pub(super) fn keep_memory(host: &Host, vm: VmId) -> Result<(), Failure> {
    let position = host.amend(vm, |recorded| recorded.saved.iter_mut().for_each(|it| it.asleep = false))?;
    host.ledger.sync_to(position)?;
    Ok(())
}

/// Makes the files invalid, so that the guest may run.
pub(super) fn drop_memory(host: &Host, vm: VmId) -> Result<(), Failure> {
    // A copy would resume the guest before the record is flushed.
    let Some(_guest) = Exclusive::take(host, vm) else { return Ok(()) };
    let before = host.core().recorded(vm).and_then(|recorded| recorded.saved.clone());
    let position = host.amend(vm, |recorded| recorded.saved = None)?;
    if let Err(error) = host.ledger.sync_to(position) {
        host.change(vm, |entry| entry.recorded.iter_mut().for_each(|it| it.saved.clone_from(&before)));
        return Err(error.into());
    }
    host.change(vm, |entry| {
        entry.sleep.restart();
        entry.sleep.is_wanted = false;
    });
    Ok(())
}

pub(super) fn remove_files(host: &Host, vm: VmId) -> Result<(), Failure> {
    saved::remove(&host.config, vm).map_err(|e| Failure::new(cannot("remove its saved memory")(e), false))?;
    host.change(vm, |entry| entry.observed.memory = false);
    Ok(())
}

/// Ends the start of a VM that does not continue. Its disks may change from now on, so the files go first.
pub(super) fn end_start(host: &Host, vm: VmId, fault: Option<String>) -> Result<(), Failure> {
    remove_files(host, vm)?;
    // The next start may have other nics.
    host.close_taps(vm);
    let start = host.core().recorded(vm).map(|recorded| recorded.begun_start()).unwrap_or_default();
    let exit = fault.is_none().then_some(ExitReason::Killed);
    tracing::info!(%vm, start = start.0, ?fault, "saved memory discarded");
    let not_woken = fault.is_some() && {
        let core = host.core();
        let runs = |it: &VmPlan| it.run == Run::Running && it.start == start && it.inactive.is_none();
        core.saved(vm).is_some_and(|memory| memory.asleep) && core.planned.get(&vm).is_some_and(|it| runs(it))
    };
    let end =
        StartOutcome { start, at_ms: unix_ms(), exit, fault, guest_ready: true, ..StartOutcome::default() };
    // A cluster that is being upgraded ignores the cause, but knows interruptions.
    let end = StartOutcome { not_woken, interrupted: not_woken, ..end };
    host.record(Record::Ended { vm, end: Box::new(end) })?;
    host.change(vm, |entry| (entry.failing, entry.sleep.is_wanted) = (None, false));
    Ok(())
}
