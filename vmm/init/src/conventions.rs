//! Files that Docker adds to each container, and on which programs of images rely.

use std::fs::File;
use std::os::unix::fs::{OpenOptionsExt, symlink};

use blixard_vmm_api::guest::Command;

use crate::workload::is_init_of_a_system;

/// The file by which programs know that they are in a container.
pub const MARK: &str = "/.dockerenv";

/// Adds those that the root lacks. Most programs run without them, so a full disk is no error.
pub fn add(workload: &Command) {
    // A whole system must not take itself for a container.
    if is_init_of_a_system(&workload.args) {
        return;
    }
    let _exists = std::fs::create_dir("/etc");
    let _exists = symlink("/proc/mounts", "/etc/mtab");
    // Some servers listen on all addresses only if they find this file.
    let _exists = File::options().write(true).create_new(true).mode(0o755).open(MARK);
}
