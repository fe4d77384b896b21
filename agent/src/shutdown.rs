//! Stops all VMs in good order when the host shuts down, and notes which of them were interrupted by that.
//!
//! `nix/systemd/blixard-guests.service` asks for it before node, agent and netd are stopped. From then on the
//! agent works as if the plan wanted every VM stopped, and begins no start. This ends with the process and is
//! not stored: the next agent starts what the plan wants.
//!
//! Until then, interrupted VMs are reported as stopping and not as ended. So the cluster starts them
//! elsewhere if the host stays away, as when it loses power. After the boot the next agent reports the
//! interruption, and the replicated state decides whether the VM runs again.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_agent_api::{Problem, ProblemKind, Start};
use blixard_vmm_api::VmId;

use crate::durable;
use crate::host::{Core, Host};
use crate::vm::{Vm, VmmState};

/// Longest time that VMs may have, in milliseconds (an hour).
pub const WITHIN_MS_MAX: u64 = 60 * 60 * 1000;
/// How long killed VMMs may take to end.
const KILL_TIME: Duration = Duration::from_secs(10);
/// File of a VM with the number of the start that a shutdown of the host has ended.
const MARK: &str = "interrupted";
/// Largest size of that file in bytes.
const MARK_BYTES_MAX: usize = 64;

/// Stops all VMs. Those that still run after this time are killed. Returns when all have ended.
///
/// # Errors
/// Some VMs still run.
pub fn stop_all(host: &Host, within: Duration) -> Result<(), Problem> {
    let until = Instant::now() + within;
    host.close(until);
    let have_ended = |core: &Core| core.vms.values().all(|vm| has_ended(vm));
    if host.wait_for(until + KILL_TIME, have_ended) {
        return Ok(());
    }
    let left = host.core().vms.values().filter(|vm| !has_ended(vm)).count();
    Err(Problem { kind: ProblemKind::Host, message: format!("{left} VMs still run") })
}

/// Whether a VM has no VMM and does not get one: a worker may be launching it.
fn has_ended(vm: &Vm) -> bool {
    matches!(vm.vmm, VmmState::Absent) && !vm.busy
}

fn mark(host: &Host, vm: VmId) -> PathBuf {
    host.config.files_of(vm).join(MARK)
}

/// Notes that this start is ended because the host shuts down.
///
/// # Errors
/// The file cannot be written.
pub fn note_interrupted(host: &Host, vm: VmId, start: Start) -> io::Result<()> {
    durable::put(&mark(host, vm), start.0.to_string().as_bytes())
}

/// Whether this start was ended because the host shut down.
pub fn was_interrupted(host: &Host, vm: VmId, start: Start) -> bool {
    let noted = durable::read_bounded(&mark(host, vm), MARK_BYTES_MAX);
    noted.is_ok_and(|text| text.is_some_and(|text| text == start.0.to_string().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durable::tests::{fill, on_small_disk};
    use crate::host::tests::host;

    #[test]
    fn that_a_vm_was_interrupted_is_noted_on_a_full_disk_too() {
        on_small_disk(|place| {
            let (host, vm) = (host(place), VmId::from_u128(1));
            durable::folder(&host.config.files_of(vm)).unwrap();
            fill(place);
            note_interrupted(&host, vm, Start(7)).unwrap();
            assert!(was_interrupted(&host, vm, Start(7)));
            assert!(!was_interrupted(&host, vm, Start(8)));
        });
    }

    #[test]
    fn a_vm_whose_vmm_is_being_launched_has_not_ended() {
        let mut vm = Vm::default();
        assert!(has_ended(&vm));
        vm.busy = true;
        assert!(!has_ended(&vm));
    }
}
