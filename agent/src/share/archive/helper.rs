//! The process that packs or unpacks a volume. Standard input is the socket for the archive, standard output
//! is the mount, and standard error is a socket to the agent. With an argument it packs, and the argument is
//! the number of inodes that belong to the file system itself.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::os::fd::AsFd;
use std::process::ExitCode;

use caps::{CapSet, Capability};
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd;

use super::record::WINDOW_BYTES;
use super::{pack, unpack};
use crate::share::helper::give_up_root;

/// The name under which the agent's program is this helper.
pub const NAME: &str = "blixard-archive";
/// Its exit code if the volume or the host's disk is full.
pub(super) const FULL: u8 = 2;
/// Packing keeps the names in the open folders, and the paths of files with several links.
const MEMORY_BYTES_MAX: u64 = 2 << 30;
/// The capabilities to read and create the files of all users.
const NEEDED: [Capability; 4] =
    [Capability::CAP_CHOWN, Capability::CAP_DAC_OVERRIDE, Capability::CAP_FOWNER, Capability::CAP_FSETID];

/// Runs the helper.
pub fn run() -> ExitCode {
    let Err(error) = work() else { return ExitCode::SUCCESS };
    let is_full = error.kind() == io::ErrorKind::StorageFull;
    let hint = if is_full { "; make room on that node, or enlarge the volume if it is full" } else { "" };
    let _ = writeln!(io::stderr(), "{error}{hint}");
    if is_full { FULL.into() } else { ExitCode::FAILURE }
}

fn work() -> io::Result<()> {
    // The kernel has named the process after the link `exe`.
    let _ = fs::write("/proc/self/comm", NAME);
    let stream = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    enter_volume().map_err(|error| io::Error::other(format!("cannot enter the volume: {error}")))?;
    let Some(word) = std::env::args_os().nth(1) else {
        return unpack::all(BufReader::with_capacity(WINDOW_BYTES, stream));
    };
    let own_inodes = word.to_string_lossy().parse().map_err(io::Error::other)?;
    pack::all(BufWriter::with_capacity(WINDOW_BYTES, stream), own_inodes)
}

/// Afterwards no path leads out of the volume, whatever links it contains.
fn enter_volume() -> io::Result<()> {
    setrlimit(Resource::RLIMIT_DATA, MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)?;
    give_up_root()?;
    unistd::fchdir(io::stdout())?;
    unistd::chroot(".")?;
    nix::sys::prctl::set_no_new_privs()?;
    for set in [CapSet::Effective, CapSet::Permitted] {
        caps::set(None, set, &NEEDED.into()).map_err(io::Error::other)?;
    }
    Ok(())
}
