//! Bounds the logs and the exit record of a VMM. The kernel has one size limit for all files of a process,
//! which must allow its volumes. So a broken VMM can make these files as large as a volume.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::sync::Arc;

use blixard_vmm_api::VmId;
use blixard_vmm_api::output::HALF_BYTES;

use crate::host::Host;
use crate::launch::{CONSOLE_LOG, CONSOLE_LOG_BYTES_MAX, EXIT_RECORD, OUTPUT_LOG};
use crate::process;

/// The files, and sizes in bytes that a working VMM never exceeds. It empties its console log only after the
/// log has reached its limit.
const LIMITS: [(&str, u64); 3] =
    [(CONSOLE_LOG, 2 * CONSOLE_LOG_BYTES_MAX), (OUTPUT_LOG, 2 * HALF_BYTES), (EXIT_RECORD, 1 << 20)];

/// The names and limits of the files in a VM's folder that are too large.
fn find(files: &Path) -> Vec<(&'static str, u64)> {
    let exceeds =
        |(name, most): &(&str, u64)| fs::metadata(files.join(name)).is_ok_and(|file| file.len() > *most);
    LIMITS.into_iter().filter(exceeds).collect()
}

/// Kills the VMMs that have made a file too large. [`empty`] follows when their end is recorded.
pub fn kill_writers(host: &Host) {
    let running: Vec<_> = {
        let core = host.core();
        core.vms
            .iter()
            .filter_map(|(vm, entry)| Some((*vm, Arc::clone(&entry.vmm.running()?.process))))
            .collect()
    };
    for (vm, vmm) in running {
        if !find(&host.config.files_of(vm)).is_empty()
            && let Err(error) = process::kill(&vmm.pidfd)
        {
            tracing::error!(%vm, %error, "cannot kill a VMM that has made a file too large");
        }
    }
}

/// Empties the files that an ended VMM has made too large. If there are any, it returns why the start has
/// failed.
pub fn empty(host: &Host, vm: VmId) -> Option<String> {
    let files = host.config.files_of(vm);
    let found = find(&files);
    for &(name, _) in &found {
        if let Err(error) = OpenOptions::new().write(true).truncate(true).open(files.join(name)) {
            tracing::warn!(%vm, name, %error, "cannot empty a file that is too large");
        }
    }
    found.first().map(|(name, most)| format!("its VMM made the file {name} larger than {} MiB", most >> 20))
}
