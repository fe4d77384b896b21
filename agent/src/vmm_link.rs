//! Connects to each running VMM, receives their events and notices their end.
//!
//! Each request or event is one JSON datagram (see `blixard_vmm_api::control`). A VMM is hostile: its
//! messages are limited in size, and are trusted only in what they say about its own VM.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{BootTimes, Event, FromVmm, Reply, Request, Status};
use nix::errno::Errno;
use nix::sys::epoll::{EpollEvent, EpollFlags, EpollTimeout};

use crate::cgroup::Limits;
use crate::guest_text::{last_part, printable};
use crate::host::Host;
use crate::launch::CONTROL_SOCKET;
use crate::vm::{RunningVmm, Vm, VmmState};
use crate::vmm_watch::{Link, VmmProcess, Watched};
use crate::{periods, process};

/// Pause before connecting again to a VMM that closed the connection.
const RECONNECT: Duration = Duration::from_millis(500);

/// Attaches a VMM to its VM: watches for its end, and connects to it.
///
/// # Errors
/// The VMM cannot be watched.
pub fn attach(host: &Host, vm: VmId, vmm: VmmProcess) -> io::Result<()> {
    let vmm = Arc::new(vmm);
    // Do this before anything that may have to wait: the lease may have ended while the VMM was started.
    let frozen = host.freezer.add(vm, &vmm).then_some(true);
    host.change(vm, |entry| entry.vmm = VmmState::Running(RunningVmm::new(Arc::clone(&vmm), frozen)));
    host.watch.add(Watched::Process(vm, vmm))?;
    reconnect(host, vm);
    Ok(())
}

/// Connects to the VMM of a VM. If that fails, another attempt follows soon.
pub fn reconnect(host: &Host, vm: VmId) {
    if let Err(error) = connect_to_vmm(host, vm) {
        tracing::debug!(%vm, %error, "cannot connect to the VMM");
        host.check_at(Instant::now() + RECONNECT, vm);
    }
}

fn connect_to_vmm(host: &Host, vm: VmId) -> io::Result<()> {
    let link = Arc::new(Link::subscribe(&host.config.sockets_of(vm).join(CONTROL_SOCKET))?);
    if host.core().vms.get(&vm).is_some_and(|entry| entry.interrupted) {
        resume_interrupted(host, vm, &link)?;
    }
    // Store the connection before it is watched: if the VMM closes it at once, it must be found there.
    let stored = host.change(vm, |entry| {
        // Another worker may have failed to resume the VM since. The next connection does it.
        if entry.interrupted {
            return false;
        }
        if let Some(vmm) = entry.vmm.running_mut() {
            vmm.link = Some(Arc::clone(&link));
        }
        true
    });
    if !stored {
        return Err(io::ErrorKind::Interrupted.into());
    }
    let watched = host.watch.add(Watched::Link(vm, Arc::clone(&link)));
    watched.inspect_err(|_| forget_link(host, vm, &link))
}

/// Notes that a connection is closed, unless the VM has another one by now.
fn forget_link(host: &Host, vm: VmId, link: &Arc<Link>) {
    host.change(vm, |entry| {
        if let Some(vmm) = entry.vmm.running_mut()
            && vmm.link.take_if(|current| Arc::ptr_eq(current, link)).is_some()
        {
            vmm.connect_at = Some(Instant::now() + RECONNECT);
        }
    });
}

/// Drops the connection to a VMM that did not reply to the request to resume its VM. The next connection
/// repeats the request.
pub fn set_interrupted(host: &Host, vm: VmId) {
    host.watch.drop_links_of(vm);
    host.change(vm, |entry| {
        entry.interrupted = true;
        if let Some(vmm) = entry.vmm.running_mut() {
            vmm.link = None;
        }
    });
}

/// Resumes a VM that an agent was copying when it died, and restores its normal limits. A VMM that sends its
/// VM ignores or refuses the request.
fn resume_interrupted(host: &Host, vm: VmId, link: &Link) -> io::Result<()> {
    if !host.core().stays_paused(vm) {
        link.send(&Request::Resume)?;
    }
    let plan = host.core().planned.get(&vm).cloned();
    if let (Some(plan), Ok(Some(tree))) = (plan, &host.cgroups) {
        tree.limit(vm, &Limits::of_plan(&plan, &host.config.devices)).map_err(io::Error::other)?;
    }
    host.change(vm, |entry| entry.interrupted = false);
    Ok(())
}

/// Receives events and notices the end of VMMs, until the agent ends.
///
/// # Errors
/// Waiting for events has failed.
pub fn run(host: &Host) -> io::Result<!> {
    let mut events = [EpollEvent::empty(); 64];
    loop {
        let count = match host.watch.epoll.wait(&mut events, EpollTimeout::NONE) {
            Ok(count) => count,
            Err(Errno::EINTR) => continue,
            Err(errno) => return Err(errno.into()),
        };
        for event in events.iter().take(count) {
            let token = event.data();
            let what = host.watch.get(token);
            match what {
                Some(Watched::Process(vm, vmm)) => {
                    host.watch.drop_token(token);
                    process_ended(host, vm, &vmm);
                }
                Some(Watched::Link(vm, link)) => receive_event(host, vm, &link, token),
                Some(Watched::Tap(vm, _)) => {
                    host.watch.drop_token(token);
                    // After an error the nic is gone, and the next steps create it again.
                    let is_gone = event.events().contains(EpollFlags::EPOLLERR);
                    host.change_known(vm, |entry| {
                        entry.sleep.is_wanted |= !is_gone;
                        entry.sleep.has_lost_tap |= is_gone;
                    });
                }
                None => {}
            }
        }
    }
}

fn process_ended(host: &Host, vm: VmId, vmm: &Arc<VmmProcess>) {
    let mut outcome = process::outcome(&vmm.pidfd).unwrap_or_else(|| "exit status unknown".into());
    if let Some(line) = vmm.stderr.as_ref().and_then(|stderr| stderr.last_line()) {
        outcome = format!("{outcome}; its last output: {line}");
    }
    tracing::info!(%vm, pid = vmm.pid, outcome, "VMM ended");
    host.watch.drop_links_of(vm);
    host.change(vm, |entry| entry.vmm.set_exited(vmm, outcome));
}

fn receive_event(host: &Host, vm: VmId, link: &Arc<Link>, token: u64) {
    match link.receive() {
        Ok(None) => {}
        Ok(Some(FromVmm::Reply(Reply::Status(status)) | FromVmm::Event(Event::Changed(status)))) => {
            // A VMM that crashes leaves no exit record.
            periods::note_loss(host, vm, status.standby);
            host.change(vm, |entry| update_status(entry, status));
        }
        Ok(Some(FromVmm::Reply(Reply::Refused { reason }))) => {
            tracing::warn!(%vm, reason = printable(&reason), "the VMM refused a request");
        }
        Ok(Some(FromVmm::Event(Event::Exited(_)) | FromVmm::Reply(_))) => {}
        Err(error) => {
            tracing::debug!(%vm, %error, "control connection closed");
            host.watch.drop_token(token);
            forget_link(host, vm, link);
            // Usually the VMM is about to end. If not, the agent connects again.
            host.check_at(Instant::now() + RECONNECT, vm);
        }
    }
}

/// Takes over a status. A guest that was ready stays ready, and the workload's exit and the boot times stay
/// as first reported.
pub(crate) fn update_status(entry: &mut Vm, mut status: Status) {
    let Some(vmm) = entry.vmm.running_mut() else { return };
    status.guest_problem = status.guest_problem.map(|text| printable(&text));
    status.storage_problem = status.storage_problem.map(|text| printable(&text));
    if let Some(health) = &mut status.health {
        health.output = last_part(&health.output);
    }
    if let Some(error) = status.io_uring_errno.map(std::io::Error::from_raw_os_error) {
        // The cause is usually the host's kernel, so one warning covers all VMs.
        static WARNING: std::sync::Once = std::sync::Once::new();
        WARNING.call_once(|| {
            tracing::warn!(%error, "a VMM cannot use io_uring: slow disk requests block its other devices");
        });
    }
    if let Some(before) = &vmm.status {
        status.guest_ready |= before.guest_ready;
        status.workload = before.workload.or(status.workload);
        status.times = first_times(before.times, status.times);
    }
    vmm.status = Some(status);
}

/// Each boot time as first reported.
fn first_times(before: BootTimes, now: BootTimes) -> BootTimes {
    BootTimes {
        process_start_us: before.process_start_us.or(now.process_start_us),
        vcpu_start_us: before.vcpu_start_us.or(now.vcpu_start_us),
        first_serial_us: before.first_serial_us.or(now.first_serial_us),
        init_start_us: before.init_start_us.or(now.init_start_us),
        guest_ready_us: before.guest_ready_us.or(now.guest_ready_us),
        boot_timer_us: before.boot_timer_us.or(now.boot_timer_us),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use blixard_vmm_api::health::{Health, HealthState};
    use nix::sys::epoll::Epoll;

    use super::*;
    use crate::host::tests::host;

    #[test]
    fn a_failure_to_wait_for_vmms_is_returned_because_the_agent_must_not_run_on_without_it() {
        let folder = tempfile::tempdir().unwrap();
        let mut host = host(folder.path());
        // Not an epoll descriptor.
        host.watch.epoll = Epoll(File::open("/dev/null").unwrap().into());
        assert_eq!(run(&host).unwrap_err().raw_os_error(), Some(libc::EINVAL));
    }

    #[test]
    fn the_output_of_a_health_check_is_cut_to_its_end_and_cannot_control_a_terminal() {
        let process = VmmProcess { pid: 0, pidfd: File::open("/dev/null").unwrap().into(), stderr: None };
        let mut entry = Vm::default();
        entry.vmm = VmmState::Running(RunningVmm::new(Arc::new(process), None));
        let mut status: Status =
            serde_json::from_str(r#"{"vm":"01ARZ3NDEKTSV4RRFFQ69G5FAV","phase":"running"}"#).unwrap();
        let output = format!("{}\u{1b}[2J\rdown\n", "x".repeat(1000));
        status.health = Some(Health { state: HealthState::Unhealthy, output });
        update_status(&mut entry, status);
        let health = entry.vmm.status().unwrap().health.as_ref().unwrap();
        assert_eq!(health.output, format!("{}[2Jdown\n", "x".repeat(504)));
    }
}
