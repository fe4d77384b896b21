//! Observes the host when the agent starts: processes, cgroups, volumes, folders. Running VMMs are adopted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::VmPlan;
use blixard_vmm_api::{VmId, spare};

use crate::error::sentence;
use crate::host::Host;
use crate::record::{ProcessId, Record, Recorded};
use crate::share::daemon::is_daemon;
use crate::system::unix_ms;
use crate::vm::{ExitedVmm, Vm, VmmState};
use crate::vmm_watch::VmmProcess;
use crate::{copy_files, exit, kept, moves, named, process, saved, snapshot, vmm_link};

/// How long a spare VMM may take to notice that its agent has died. After that it is killed.
const SPARE_TIME_MAX: Duration = Duration::from_secs(5);

/// Fills the shared state from the ledger, the plan and the host. Call this once, before the reconcile loop
/// starts.
///
/// # Errors
/// What cannot be observed, as one sentence.
pub fn observe_host(host: &Host, recorded: BTreeMap<VmId, Recorded>) -> Result<(), String> {
    moves::load(host).map_err(|e| format!("cannot read the marks of incoming moves: {e}"))?;
    host.disks.drop_unfinished().map_err(|e| sentence(&e))?;
    let mut volumes = host.disks.list().map_err(|e| sentence(&e))?;
    let cgroups: BTreeSet<VmId> = match &host.cgroups {
        Ok(Some(tree)) => tree.list().map_err(|e| sentence(&e))?.into_iter().collect(),
        _ => BTreeSet::new(),
    };
    let sockets = folders(&host.config.run.join("vm"));
    let files = folders(&host.config.state.join("vm"));
    let planned: BTreeMap<VmId, Arc<VmPlan>> = host.core().planned.clone();

    copy_files::load(host, &mut volumes).map_err(|e| format!("cannot read the copies of standbys: {e}"))?;
    kept::load(host, &volumes).map_err(|e| format!("cannot read the kept volumes: {e}"))?;
    // A VM and a named volume have the same id while one waits for the other to leave. The disk is the VM's
    // if the ledger has the VM, and otherwise the named volume's.
    let is_admitted = |id: VmId| recorded.contains_key(&id);
    named::work::load(host, &mut volumes, is_admitted)
        .map_err(|e| format!("cannot read the named volumes: {e}"))?;
    volumes.retain(|id, _| is_admitted(*id) || !host.core().named.contains(*id));
    // A volume without a record may hold a user's data: it stays until a plan or an operator takes it.
    volumes.retain(|id, size_bytes| {
        let is_known = recorded.contains_key(id) || planned.contains_key(id);
        if !is_known && !host.kept.contains(*id) {
            host.kept.add_stray(*id, *size_bytes, unix_ms());
        }
        is_known
    });
    if let Some(problem) = host.kept.problem() {
        tracing::warn!("{problem}");
    }

    let interrupted = snapshot::load(host).map_err(|e| format!("cannot read the snapshots: {e}"))?;

    let mut all: BTreeSet<VmId> = recorded.keys().chain(planned.keys()).copied().collect();
    all.extend(cgroups.iter().chain(&sockets).chain(&files).copied());
    for vm in all {
        let recorded = recorded.get(&vm).cloned();
        let vmm = running(host, vm, recorded.as_ref());
        let mut entry = Vm::default();
        entry.observed.volume_bytes = volumes.get(&vm).copied();
        entry.observed.storage = recorded.is_some() || volumes.contains_key(&vm);
        entry.observed.cgroup = cgroups.contains(&vm);
        entry.observed.sockets = sockets.contains(&vm);
        entry.observed.files = files.contains(&vm);
        entry.observed.nic = recorded.as_ref().is_some_and(|k| k.nic);
        entry.observed.memory = entry.observed.files && saved::exists(&host.config, vm);
        // A suspension changes the limits of a VM like a copy.
        entry.interrupted = interrupted.contains(&vm) || (entry.observed.memory && vmm.is_some());
        entry.recorded = recorded;
        record_history(host, vm, &mut entry)?;
        if let Some(vmm) = &vmm {
            record_launched(host, vm, vmm, &mut entry)?;
        } else if ended_unseen(host, vm, entry.recorded.as_ref()) {
            let outcome = "exit status unknown".into();
            entry.vmm = VmmState::Exited(ExitedVmm { outcome, status: None, killed: false });
        }
        host.core().vms.insert(vm, Box::new(entry));
        if let Some(vmm) = vmm {
            tracing::info!(%vm, pid = vmm.pid, "VMM adopted");
            vmm_link::attach(host, vm, vmm).map_err(|e| format!("cannot watch the VMM of {vm}: {e}"))?;
        }
        let mut core = host.core();
        core.dirty.insert(vm);
        host.refresh(&mut core, vm);
    }
    Ok(())
}

/// Records that a VM may have run if it has a disk although the ledger shows no start. Only a start creates a
/// disk, so the ledger is older than the disk, which must be neither deleted nor replaced by a new copy.
fn record_history(host: &Host, vm: VmId, entry: &mut Vm) -> Result<(), String> {
    let has_disk = entry.observed.volume_bytes.is_some();
    let is_older = |recorded: &Recorded| {
        has_disk && !recorded.ran && recorded.begun.is_none() && recorded.arrival.is_none()
    };
    let Some(recorded) = entry.recorded.clone().filter(is_older) else { return Ok(()) };
    let with_history = Recorded { ran: true, ..recorded };
    host.ledger.append(&with_history.admission(vm)).map_err(|e| sentence(&e))?;
    entry.recorded = Some(with_history);
    Ok(())
}

/// Records a VMM that was started right before the agent died, so that this start is never run twice.
fn record_launched(host: &Host, vm: VmId, vmm: &VmmProcess, entry: &mut Vm) -> Result<(), String> {
    let Some(launch) = entry.recorded.as_ref().and_then(|k| k.launch.as_ref()) else { return Ok(()) };
    if launch.process.is_some() {
        return Ok(());
    }
    let process = ProcessId { pid: vmm.pid, started: process::started(vmm.pid).unwrap_or(0) };
    let record = Record::Launched { vm, start: launch.start, process };
    host.ledger.append(&record).map_err(|e| sentence(&e))?;
    entry.recorded = record.apply(entry.recorded.take());
    Ok(())
}

/// Whether a VMM was started right before an agent died, and has ended before this one started.
fn ended_unseen(host: &Host, vm: VmId, recorded: Option<&Recorded>) -> bool {
    let unseen = |recorded: &Recorded| {
        let launch = recorded.launch.as_ref().filter(|l| l.process.is_none() && l.boot == host.boot_id);
        launch.is_some_and(|launch| recorded.ended_start() < Some(launch.start))
    };
    recorded.is_some_and(unseen) && exit::read(host, vm).is_some()
}

/// The running VMM of a VM: the recorded process, or else a process in its cgroup. The latter was started
/// right before the agent died, and is not recorded yet.
fn running(host: &Host, vm: VmId, recorded: Option<&Recorded>) -> Option<VmmProcess> {
    let launch = recorded.and_then(|k| k.launch.as_ref()).filter(|l| l.boot == host.boot_id);
    if let Some(id) = launch.and_then(|l| l.process)
        && let Some(pidfd) = process::open_recorded(id)
    {
        return Some(VmmProcess { pid: id.pid, pidfd, stderr: None });
    }
    let Ok(Some(tree)) = &host.cgroups else { return None };
    let pids = tree.processes(vm);
    let found = pids
        .iter()
        .filter(|pid| !is_daemon(**pid))
        .find_map(|pid| process::open(*pid).ok().map(|pidfd| (*pid, pidfd)));
    // Check again after opening: a number that is still in the cgroup is a process of this VM.
    let (pid, pidfd) = found.filter(|(pid, _)| tree.processes(vm).contains(pid))?;
    let is_frozen = || tree.freeze_requested(vm).unwrap_or(false) || tree.is_root_frozen();
    (!ends_as_spare(pid, &pidfd, is_frozen)).then_some(VmmProcess { pid, pidfd, stderr: None })
}

/// If the process is a spare VMM, waits until it exits or renames itself. Returns whether it has exited. A
/// spare exits if the previous agent died before the handover.
fn ends_as_spare(pid: i32, pidfd: &OwnedFd, is_frozen: impl Fn() -> bool) -> bool {
    let name = || fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    let deadline = Instant::now() + SPARE_TIME_MAX;
    let is_spare = || name().trim_ascii_end() == spare::PROCESS_NAME.to_bytes();
    while is_spare() {
        // A frozen spare can do neither. It has not run a guest, because it renames itself before that.
        if is_frozen() || Instant::now() >= deadline {
            // Otherwise it could begin its guest between the look at its name and the kill.
            if process::set_stopped(pidfd, true).is_ok() && is_spare() && process::kill(pidfd).is_ok() {
                return process::wait_until(pidfd, Instant::now() + SPARE_TIME_MAX);
            }
            process::set_stopped(pidfd, false).ok();
            break;
        }
        if process::wait_until(pidfd, Instant::now() + Duration::from_millis(10)) {
            break;
        }
    }
    process::has_ended(pidfd)
}

/// Folders below `path` that are named after VMs.
fn folders(path: &Path) -> BTreeSet<VmId> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}
