//! Offers the workload's output as `/proc/1/fd/1` and `/proc/1/fd/2`. Cron jobs of images write there,
//! because the workload is process 1 in a container.
//!
//! The kernel opens those links only for programs that may trace init. So a small file system covers them.

use std::fs::{File, Permissions};
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use blixard_vmm_api::output::OutputStream;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::Mode;

use crate::{command, console};

const FOLDER: &str = "/proc/1/fd";

/// The covered folder of process 1.
pub struct LogPaths(());

impl LogPaths {
    /// Covers the folder. From now on, init finds its descriptors only below `/proc/thread-self`.
    pub fn cover() -> Option<Self> {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let mounted = mount(Some("tmpfs"), FOLDER, Some("tmpfs"), flags, Some("mode=0555,size=4k"));
        mounted.inspect_err(|error| console::line(&format!("cannot offer {FOLDER}/1: {error}"))).ok()?;
        Some(Self(()))
    }

    /// Opens the pipe for an output of the workload. All users can write to it, and only its owner can read.
    ///
    /// # Errors
    /// The guest has no memory for it.
    pub fn pipe(&self, stream: OutputStream) -> io::Result<(PipeReader, PipeWriter)> {
        let path = Path::new(FOLDER).join(if stream == OutputStream::Stdout { "1" } else { "2" });
        nix::unistd::mkfifo(&path, Mode::empty())?;
        std::fs::set_permissions(&path, Permissions::from_mode(command::TERMINAL_MODE))?;
        // Init counts as a writer, so it keeps reading after the workload has closed its output.
        let reader = File::options().read(true).write(true).open(&path)?;
        let writer = File::options().write(true).open(&path)?;
        Ok((OwnedFd::from(reader).into(), OwnedFd::from(writer).into()))
    }

    /// Leads both paths to the console, for a workload that has it as its terminal.
    pub fn lead_to_console(&self) {
        self.lead_to(Path::new("/dev/console"));
    }

    /// Leads both paths to the terminal of the workload.
    pub fn lead_to(&self, terminal: &Path) {
        for name in ["1", "2"] {
            if let Err(error) = symlink(terminal, Path::new(FOLDER).join(name)) {
                console::line(&format!("cannot offer {FOLDER}/{name}: {error}"));
            }
        }
    }
}
