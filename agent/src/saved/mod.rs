//! The files with the state and the memory of a VM that is suspended or asleep.
//!
//! They are valid only while the ledger says so ([`SavedMemory`](crate::record::SavedMemory)).

pub mod chunks;

use std::io;
use std::path::{Path, PathBuf};

use blixard_agent_api::{Digest, VmPlan};
use blixard_vmm_api::VmId;
use sha2::{Digest as _, Sha256};

use crate::config::Config;
use crate::{durable, vm_disks};

/// Largest state file of a VMM in bytes (`vmm/src/snapshot/README.md`).
pub const STATE_BYTES_MAX: usize = 4 << 20;

/// Room in a stream for the states of the VM and of its file daemons, in bytes.
const STREAM_ROOM_BYTES: u64 = 128 << 20;

/// Largest memory file of a VM that is saved as a stream, in bytes.
pub fn stream_bytes_max(plan: &VmPlan) -> u64 {
    let memory = u64::from(plan.memory_mib) << 20;
    memory + memory / 64 + STREAM_ROOM_BYTES
}

/// The paths of the state and the memory.
pub fn paths(config: &Config, vm: VmId) -> [PathBuf; 2] {
    ["state", "memory"].map(|name| config.files_of(vm).join(name))
}

/// Whether there is such a file, valid or not.
pub fn exists(config: &Config, vm: VmId) -> bool {
    // An error must not count as a loss of the memory.
    paths(config, vm).iter().any(|path| path.try_exists().unwrap_or(true))
}

/// Whether the VM of a state file had the disk with this id. The file has the names of all devices.
///
/// # Errors
/// The file cannot be read.
pub fn has_disk(state: &Path, id: &str) -> io::Result<bool> {
    let state = durable::read_bounded(state, STATE_BYTES_MAX)?.ok_or(io::ErrorKind::NotFound)?;
    let name = format!("blk.{id}").into_bytes();
    Ok(state.windows(name.len()).any(|bytes| bytes == name))
}

/// Removes the files. They stay removed after a power loss.
///
/// # Errors
/// An I/O error.
pub fn remove(config: &Config, vm: VmId) -> io::Result<()> {
    let [state, memory] = paths(config, vm);
    durable::remove_file(&memory)?;
    durable::remove_file(&state)?;
    match durable::sync_folder_of(&state) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        synced => synced,
    }
}

/// The disks of a plan, as [`SavedMemory::disks`](crate::record::SavedMemory::disks) lists them.
pub fn disks_of(plan: &VmPlan) -> Vec<(VmId, bool)> {
    vm_disks::planned(plan).into_iter().map(|disk| (disk.volume, disk.read_only)).collect()
}

/// See [`SavedMemory::machine`](crate::record::SavedMemory::machine).
pub fn machine_of(plan: &VmPlan) -> Option<Digest> {
    let VmPlan { vcpus, memory_mib, image, module_image, cmdline, mounts, shares, .. } = plan;
    let macs: Vec<_> = plan.nics().map(|nic| nic.spec.mac).collect();
    let text = serde_json::to_vec(&(vcpus, memory_mib, image, module_image, cmdline, mounts, shares, macs));
    Some(Digest::from_bytes(Sha256::digest(text.ok()?).into()))
}
