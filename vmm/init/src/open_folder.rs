//! Names a folder that is open, wherever it is mounted by now.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

/// A path to an open folder, which works even if another mount hides the folder. `/proc/self/fd` of
/// process 1 is covered while the workload runs.
pub fn path_of(folder: &File) -> PathBuf {
    format!("/proc/thread-self/fd/{}", folder.as_raw_fd()).into()
}
