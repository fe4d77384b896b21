//! Steps that launch a VMM for a start that has run before: from its saved memory, or from another host. The
//! VMM stays paused in both cases.

use std::fs::File;
use std::io::{
    self,
    ErrorKind::{BrokenPipe, ConnectionReset},
};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Reply, Request};

use super::launching::{self, open_content};
use super::planned::{mtu, plan, slot};
use super::streaming::Waking;
use super::suspending;
use crate::error::sentence;
use crate::failure::Failure;
use crate::host::Host;
use crate::launch::{self, Origin, Resources};
use crate::record::{Record, Recorded, Streamed};
use crate::vm::VmmState;
use crate::vmm_call::VmmCall;
use crate::{exit, process, saved, tracking, vm_disks, vmm_link};

/// How long a VMM may take to restore a VM. It maps the memory and does not read it.
const RESTORE_TIME_MAX: Duration = Duration::from_secs(60);
/// How long a VMM may take to end after it has closed its connections, or was killed.
const END_TIME_MAX: Duration = Duration::from_secs(5);

pub(super) fn receive(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    let Some(arrival) = host.core().recorded(vm).and_then(|recorded| recorded.arrival) else { return Ok(()) };
    let (ours, theirs) = UnixStream::pair().map_err(|error| Failure::temporary(&error))?;
    for disk in vm_disks::planned(&plan) {
        host.histories.forget(disk.volume).map_err(|error| Failure::temporary(&error))?;
    }
    let launched = launch(host, &plan, Origin::Move(arrival.id), vec![theirs.into()], vec![]);
    if launched.is_err() && host.core().vms.get(&vm).is_some_and(|it| matches!(it.vmm, VmmState::Absent)) {
        exit::never_launched(host, vm)?;
    }
    launched?;
    host.change(vm, |entry| entry.receiving.stream = Some(ours.into()));
    Ok(())
}

pub(super) fn wake(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    let memory = host.core().saved(vm).filter(|memory| memory.disks == saved::disks_of(&plan)).cloned();
    let memory =
        memory.ok_or_else(|| Failure::permanent("its volumes have changed since it was suspended"))?;
    launching::check_processor(host, vm)?;
    host.watch.drop_taps_of(vm);
    host.change(vm, |entry| entry.sleep.is_listening = false);
    let result = match &memory.streamed {
        Some(streamed) => from_stream(host, &plan, streamed),
        None => from_snapshot(host, Arc::clone(&plan)),
    };
    host.change(vm, |entry| {
        if result.is_err() && !entry.vmm.is_running() {
            // No step may succeed before the next attempt, because that would hide how long this one fails.
            entry.vmm = VmmState::Absent;
            entry.taps.append(&mut entry.sleep.taps);
        } else if plan.idle_suspend_ms.is_none() {
            entry.sleep.taps.clear();
        }
    });
    result
}

fn unreadable(error: io::Error) -> Failure {
    Failure { reason: format!("cannot read its saved memory: {error}"), ..Failure::of(&error) }
}

fn from_snapshot(host: &Host, mut plan: Arc<VmPlan>) -> Result<(), Failure> {
    let [state, memory] = saved::paths(&host.config, plan.vm);
    // A fork has the disks of its parent, which may have been started without the disk of modules.
    if plan.module_image.is_some() && !saved::has_disk(&state, launch::MODULES_DISK).map_err(unreadable)? {
        plan = Arc::new(VmPlan { module_image: None, ..VmPlan::clone(&plan) });
    }
    let files =
        vec![File::open(state).map_err(unreadable)?.into(), File::open(memory).map_err(unreadable)?.into()];
    launch(host, &plan, Origin::Memory, files, vec![]).and_then(|()| wait_until_restored(host, plan.vm))
}

fn from_stream(host: &Host, plan: &VmPlan, streamed: &Streamed) -> Result<(), Failure> {
    let mut waking = Waking::open(host, plan, streamed).map_err(unreadable)?;
    let file_systems = waking.start_daemons(host, plan, streamed)?;
    let (ours, theirs) = UnixStream::pair().map_err(|error| Failure::temporary(&error))?;
    launch(host, plan, Origin::Stream, vec![theirs.into()], file_systems)?;
    let sent = waking.send_vm(&ours, suspending::deadline_for(plan));
    wait_until_restored(host, plan.vm).map_err(|failure| match sent {
        // A VMM that has closed the stream gives a better reason.
        Err(error) if !matches!(error.kind(), BrokenPipe | ConnectionReset) => unreadable(error),
        _ => failure,
    })
}

fn wait_until_restored(host: &Host, vm: VmId) -> Result<(), Failure> {
    let reply = VmmCall::connect(&host.config.sockets_of(vm))
        .and_then(|vmm| vmm.ask(&Request::Status, &[], Instant::now() + RESTORE_TIME_MAX));
    let problem = match reply {
        Ok(Reply::Status(status)) => {
            host.change(vm, |entry| vmm_link::update_status(entry, status));
            return Ok(());
        }
        Ok(_) => "the VMM does not report its status".into(),
        Err(error) => sentence(&error),
    };
    let vmm = host.core().vms.get(&vm).and_then(|entry| Some(Arc::clone(&entry.vmm.running()?.process)));
    if let Some(vmm) = vmm.filter(|vmm| !process::wait_until(&vmm.pidfd, Instant::now() + END_TIME_MAX)) {
        process::kill(&vmm.pidfd).map_err(|error| Failure::temporary(&error))?;
    }
    host.wait_for(Instant::now() + END_TIME_MAX, |core| {
        core.vms.get(&vm).is_none_or(|it| !it.vmm.is_running())
    });
    Err(Failure::new(format!("cannot restore it: {}", exit::reason(host, vm).unwrap_or(problem)), false))
}

fn launch(
    host: &Host,
    plan: &VmPlan,
    origin: Origin,
    source: Vec<OwnedFd>,
    file_systems: Vec<OwnedFd>,
) -> Result<(), Failure> {
    let (vm, slot) = (plan.vm, slot(host, plan.vm)?);
    // The plan has a newer start if the guest wakes to shut down.
    let start = host.core().recorded(vm).map(Recorded::begun_start).unwrap_or_default();
    let root = host.config.run.join("jail");
    let jail = launching::jail(host, vm, slot, &root)?;
    let image = open_content(host, &plan.image)?;
    let module_image = plan.module_image.map(|blob| open_content(host, &blob)).transpose()?;
    let volumes = launching::open_disks(host, plan)?;
    tracking::before_launch(host, plan).map_err(|e| format!("cannot track the changes of its disks: {e}"))?;
    let wakes = matches!(origin, Origin::Memory | Origin::Stream);
    let standby = launching::track_for_standby(host, plan, wakes)?;
    launch::clear_exit_record(&host.config.files_of(vm))?;
    let (boot, writes) = (host.boot_id.clone(), vm_disks::to_record(plan));
    let position = host.record(Record::Launching { vm, start, boot, writes })?;
    // If a power loss erased this record, a second receiver would be taken for the one that has the VM. A
    // guest that wakes gets its flush later.
    if !wakes {
        host.ledger.sync_to(position)?;
    }
    let resources = Resources {
        sockets: &host.config.sockets_of(vm),
        files: &host.config.files_of(vm),
        slot,
        origin,
        source,
        image,
        working_set: None,
        volumes,
        file_systems,
        module_image,
        devices: None,
        swap_counter: launching::swap_counter(host, vm),
        taps: launching::take_taps(host, vm, wakes || plan.idle_suspend_ms.is_some()),
        vhost: launching::vhost(host, plan),
        mtu: mtu(host, plan),
        name_options: launching::name_options(host),
        cpu: None,
        standby,
    };
    let process = launch::invocation(plan, resources).and_then(|invocation| invocation.launch(&jail))?;
    let process = launching::attach_vmm(host, vm, process)?;
    host.record(Record::Launched { vm, start, process })?;
    tracing::info!(%vm, pid = process.pid, ?origin, "VMM started");
    host.core().named.unwant_images(plan);
    Ok(())
}
