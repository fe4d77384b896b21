//! The record of the files that were copied to the VM's disk.

use std::path::{Path, PathBuf};

/// Exists on the disk when such a client has sent its files, and contains the paths that are read-only.
pub(crate) const RECORD: &str = "copied-files";

/// The paths that a client of version 0.1.0 has named as read-only.
pub fn read_only(disk: &Path) -> Vec<PathBuf> {
    let recorded = std::fs::read_to_string(disk.join(RECORD)).unwrap_or_default();
    recorded.split('\0').filter(|path| !path.is_empty()).map(PathBuf::from).collect()
}
