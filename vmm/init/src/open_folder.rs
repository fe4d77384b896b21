//! Names a folder that is open, wherever it is mounted by now.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

/// A path to an open folder, which works even if another mount hides the folder.
pub fn path_of(folder: &File) -> PathBuf {
    format!("/proc/self/fd/{}", folder.as_raw_fd()).into()
}
