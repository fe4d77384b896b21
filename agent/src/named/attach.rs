//! Opens named volumes for VMs. One VM at a time writes to a volume, and then no other one reads it, because
//! the file system would change under the reader's cache.
//!
//! The kernel's lock on the open file (`flock(2)`) ensures this. It lasts as long as a process has the
//! descriptor open, and the VMM does. So it needs no record, and holds whatever happens to the agent.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::Request;

use crate::disk::DiskError;
use crate::error::sentence;
use crate::failure::Failure;
use crate::host::{Core, Host};
use crate::steps::Fault;
use crate::vm_disks::{self, Disk};
use crate::vmm_call::VmmCall;
use crate::{file_lock, launch, process};

/// How long to wait for the lock of a VMM that has just ended: the kernel closes some of its files later.
const RELEASE_TIME: Duration = Duration::from_millis(100);
/// How long a VMM may take to read the new size of a disk.
const RESIZE_TIME_MAX: Duration = Duration::from_secs(10);

/// Opens the disks of a VM in the order of [`vm_disks::planned`].
///
/// # Errors
/// A volume is missing, cannot be created or opened, or is in use.
pub fn open_disks(host: &Host, plan: &VmPlan) -> Result<Vec<OwnedFd>, Failure> {
    let open = |disk: Disk| {
        if disk.volume == plan.vm {
            return host.disks.open(plan.vm).map_err(|e| not_opened(&e, Fault::VolumeMissing.to_string()));
        }
        let name = usable(host, disk.volume)?;
        let opened =
            if disk.read_only { host.disks.open_to_read(disk.volume) } else { host.disks.open(disk.volume) };
        let file = File::from(opened.map_err(|e| not_opened(&e, missing(&name)))?);
        // After the opening, because a volume gets this mark before it exists.
        if host.core().named.volumes.get(&disk.volume).is_none_or(|volume| volume.shared) {
            return Err(Failure::permanent(format!("the volume {name} is shared, so it cannot be a disk")));
        }
        if lock(&file, disk.read_only).map_err(|e| Failure::of(&e))? {
            return Ok(file.into());
        }
        let by = users(&host.core(), disk.volume, plan.vm);
        Err(Failure::new(
            format!("the volume {name} is in use by {by}; one VM at a time can write to it"),
            false,
        ))
    };
    vm_disks::planned(plan).into_iter().map(open).collect()
}

/// Returns the name of a named volume that VMs can use.
///
/// # Errors
/// It is missing, or does not exist yet.
pub fn usable(host: &Host, id: VmId) -> Result<String, Failure> {
    let name = host.core().named.label(id);
    if host.core().moves.is_dropped(id) {
        return Err(Failure::new(format!("the volume {name} is left from a move that has failed"), false));
    }
    match host.core().named.volumes.get(&id) {
        Some(volume) if volume.usable_bytes().is_some() => {}
        Some(volume) if volume.stored.is_used() && volume.lost => {
            return Err(Failure::permanent(format!("the volume {name} is missing on its storage")));
        }
        Some(volume) if !volume.lost => {
            return Err(match volume.refusal() {
                Some(reason) => Failure::permanent(format!("cannot create the volume {name}: {reason}")),
                None => Failure::new(format!("it waits for the volume {name}"), false),
            });
        }
        _ => return Err(Failure::permanent(missing(&name))),
    }
    Ok(name)
}

fn missing(name: &str) -> String {
    format!("the volume {name} is missing on this host")
}

fn not_opened(error: &DiskError, missing: String) -> Failure {
    match error {
        DiskError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            Failure::permanent(missing)
        }
        _ => Failure::of(error),
    }
}

/// Locks a volume for as long as the open file exists. Returns false if another process has locked it.
fn lock(file: &File, shared: bool) -> io::Result<bool> {
    file_lock::within(RELEASE_TIME, || if shared { file.try_lock_shared() } else { file.try_lock() })
}

/// Why a named volume cannot be deleted or kept yet: the VMs that have it mounted.
///
/// # Errors
/// The volume cannot be opened.
pub fn in_use(host: &Host, volume: VmId) -> Result<Option<String>, DiskError> {
    let file = File::from(host.disks.open_to_read(volume)?);
    let is_free = lock(&file, false).map_err(|source| DiskError::Io { operation: "lock", source })?;
    Ok((!is_free).then(|| format!("it is still in use by {}", users(&host.core(), volume, volume))))
}

/// Opens a volume to which no running VM is known to write. Until the file is closed, no VM can open the
/// volume for writing.
///
/// # Errors
/// Why the volume cannot be opened, or who writes to it, as one sentence.
pub fn open_unchanged(host: &Host, volume: VmId) -> Result<File, String> {
    let file = File::from(host.disks.open_to_read(volume).map_err(|error| sentence(&error))?);
    match lock(&file, true) {
        Ok(true) => Ok(file),
        Ok(false) => Err(format!("it is in use by {}", users(&host.core(), volume, volume))),
        Err(error) => Err(format!("cannot lock the volume: {error}")),
    }
}

/// The VMs that have this volume, except one, for a message.
fn users(core: &Core, volume: VmId, except: VmId) -> String {
    let has = |plan: &VmPlan| plan.mounts.iter().any(|mount| mount.volume.untyped() == volume);
    let found = core.vms.iter().filter(|(vm, entry)| {
        let plan = core.planned.get(vm);
        **vm != except
            && entry.vmm.is_running()
            && (entry.named_volumes().contains(&volume) || plan.is_some_and(|plan| has(plan)))
    });
    let name = |vm: &VmId| core.name_of(*vm).map_or_else(|| vm.to_string(), Into::into);
    let names: Vec<String> = found.map(|(vm, _)| format!("the VM {}", name(vm))).take(3).collect();
    if names.is_empty() { "another process".into() } else { names.join(" and ") }
}

/// The running VM that writes to a volume, and the volume as its disk.
pub fn writer_of(core: &Core, volume: VmId) -> Option<(VmId, Disk)> {
    let (vm, entry) = core.vms.iter().find(|(vm, entry)| {
        let named = entry.named_volumes();
        entry.vmm.is_running() && if named.is_empty() { **vm == volume } else { named.contains(&volume) }
    })?;
    let disk =
        vm_disks::written(*vm, entry.named_volumes()).into_iter().find(|disk| disk.volume == volume)?;
    Some((*vm, disk))
}

/// Makes a volume larger. A running VM that writes to it gets the new size at once.
///
/// # Errors
/// See [`DiskError`].
pub fn grow(host: &Host, volume: VmId, size_bytes: u64) -> Result<(), DiskError> {
    host.disks.grow(volume, size_bytes)?;
    let user = {
        let core = host.core();
        writer_of(&core, volume).and_then(|(vm, disk)| {
            let process = Arc::clone(&core.vms.get(&vm)?.vmm.running()?.process);
            Some((vm, disk, process, Arc::clone(core.planned.get(&vm)?)))
        })
    };
    let Some((vm, disk, vmm, plan)) = user else { return Ok(()) };
    // The limit does not apply to disks of a thin pool.
    let is_file = File::from(host.disks.open_to_read(volume)?).metadata().is_ok_and(|data| data.is_file());
    let most = launch::file_bytes_max(&plan, size_bytes);
    let limited = if is_file { process::allow_file_bytes(vmm.pid, most) } else { Ok(()) };
    let resized = limited.map_err(|error| format!("cannot let its VMM write more: {error}")).and_then(|()| {
        let deadline = Instant::now() + RESIZE_TIME_MAX;
        let request = Request::ResizeDisk { id: disk.id };
        let call = VmmCall::connect(&host.config.sockets_of(vm));
        call.and_then(|call| call.ask(&request, &[], deadline)).map_err(|error| sentence(&error))
    });
    match resized {
        Ok(_) => tracing::info!(%vm, %volume, size_bytes, "a volume has grown while its VM runs"),
        Err(error) => {
            tracing::warn!(%vm, %volume, error, "the VM sees the new size of its volume after its next start");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_one_writes_or_several_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || File::open(file.path()).unwrap();
        let (writer, reader, other) = (open(), open(), open());
        assert!(lock(&writer, false).unwrap());
        assert!(!lock(&reader, true).unwrap() && !lock(&other, false).unwrap());
        // As when an agent dies and its VMM lives on.
        let inherited = writer.try_clone().unwrap();
        drop(writer);
        assert!(!lock(&reader, true).unwrap());
        drop(inherited);
        assert!(lock(&reader, true).unwrap() && lock(&other, true).unwrap());
        assert!(!lock(&open(), false).unwrap());
    }
}
