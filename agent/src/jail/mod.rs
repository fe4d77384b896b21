//! The jail of a VMM, which can use only what it was given.
//!
//! The steps in order, each with its reason:
//! 1. `clone3` into the VM's cgroup, so that its limits apply from the first instruction. New mount, process,
//!    network, IPC, host name and cgroup namespaces hide the host's files, processes, interfaces, queues and
//!    names. The launcher has created the network namespace in advance. The agent gets a pidfd.
//! 2. Standard input and output are `/dev/null`, and standard error is a memory file of limited size. The
//!    descriptors for the process get fixed numbers from 3, and all others are closed. The process has a
//!    session of its own, so that nothing that ends the agent ends it, and it blocks no signal.
//! 3. Its only mount is an empty read-only tmpfs, which it inherits from its launcher (`launcher.rs`).
//! 4. Limits of the process: number of descriptors, no core file (it would hold the guest's memory), locked
//!    memory, and size of a file (those that it writes to are on the host's disk).
//! 5. Nothing else runs on a core at the same time as the process, where the kernel can do that ([`cores`]).
//! 6. No supplementary group, an empty bounding set, its own uid and gid, and no new privileges: the process
//!    has no privileges and gains none.
//! 7. The program is executed by descriptor. It is a sealed copy in memory without read permission, so the
//!    kernel makes the process undumpable: no ptrace, and its `/proc` files belong to root. `PR_SET_DUMPABLE`
//!    before `execve` cannot do this.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};

pub mod cores;
mod launcher;
mod spawn;

/// `MFD_EXEC` of Linux 6.3 (include/uapi/linux/memfd.h): the file may be executed even if the host forbids it
/// by default.
const MFD_EXEC: u32 = 0x10;
/// Room for the output of a VMM on standard error, in bytes.
const STDERR_BYTES: usize = 16 << 10;

/// Why a jailed process was not started.
#[derive(Debug, thiserror::Error)]
pub enum JailError {
    /// The program cannot be loaded.
    #[error("cannot read the program {path}")]
    Program {
        /// Its path.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// An operation of the agent itself failed.
    #[error("cannot {operation}")]
    Prepare {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The new process could not set up its jail.
    #[error("the jailed process could not {step}")]
    Setup {
        /// The operation that failed.
        step: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

pub(crate) fn prepare<E: Into<io::Error>>(operation: &'static str) -> impl Fn(E) -> JailError {
    move |source| JailError::Prepare { operation, source: source.into() }
}

fn setup(step: &'static str) -> impl Fn(Errno) -> JailError {
    move |errno| JailError::Setup { step, source: errno.into() }
}

/// A program that can be started in a jail. It is a sealed copy in memory, so replacing the file does not
/// change what runs.
#[derive(Debug)]
pub struct Program {
    image: OwnedFd,
}

/// Creates a memory file; `exec` if it will be executed.
fn memory_file(name: &str, exec: bool) -> Result<File, JailError> {
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let wanted = if exec { flags | MFdFlags::from_bits_retain(MFD_EXEC) } else { flags };
    let made = match memfd_create(name, wanted) {
        Err(Errno::EINVAL) => memfd_create(name, flags),
        other => other,
    };
    made.map(File::from).map_err(prepare("create a memory file"))
}

/// A sealed memory file with this content.
///
/// # Errors
/// See [`JailError::Prepare`].
pub fn sealed(name: &str, content: &[u8]) -> Result<OwnedFd, JailError> {
    let mut file = memory_file(name, false)?;
    io::Write::write_all(&mut file, content).map_err(prepare("write a memory file"))?;
    io::Seek::rewind(&mut file).map_err(prepare("write a memory file"))?;
    let all =
        SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_SEAL;
    fcntl(&file, FcntlArg::F_ADD_SEALS(all)).map_err(prepare("seal a memory file"))?;
    Ok(file.into())
}

impl Program {
    /// Copies the program at `path`. It must be one static file, because the jail has no libraries and no
    /// interpreter.
    ///
    /// # Errors
    /// See [`JailError`].
    pub fn load(path: &Path) -> Result<Self, JailError> {
        let wrong = |source| JailError::Program { path: path.into(), source };
        let mut file = File::open(path).map_err(wrong)?;
        if !file.metadata().map_err(wrong)?.is_file() {
            return Err(wrong(io::ErrorKind::InvalidInput.into()));
        }
        let mut image = memory_file("blixard-vmm", true)?;
        io::copy(&mut file, &mut image).map_err(wrong)?;
        image
            .set_permissions(std::fs::Permissions::from_mode(0o111))
            .map_err(prepare("make the program executable only"))?;
        let all =
            SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_SEAL;
        fcntl(&image, FcntlArg::F_ADD_SEALS(all)).map_err(prepare("seal the program"))?;
        Ok(Self { image: image.into() })
    }
}

/// The output of a jailed process on standard error: at most 16 KiB, because the file cannot grow.
#[derive(Debug)]
pub struct Stderr(File);

impl Stderr {
    fn new() -> Result<Self, JailError> {
        let file = memory_file("stderr", false)?;
        file.set_len(u64::try_from(STDERR_BYTES).unwrap_or(0))
            .map_err(prepare("set the size of a memory file"))?;
        let size = SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_SEAL;
        fcntl(&file, FcntlArg::F_ADD_SEALS(size)).map_err(prepare("seal a memory file"))?;
        Ok(Self(file))
    }

    /// The last line, at most 300 characters; `None` if there is no output.
    pub fn last_line(&self) -> Option<String> {
        let mut bytes = vec![0; STDERR_BYTES];
        let read = std::os::unix::fs::FileExt::read_at(&self.0, &mut bytes, 0).ok()?;
        bytes.truncate(read);
        let text = String::from_utf8_lossy(&bytes);
        let line = text.trim_end_matches(['\0', '\n', ' ']).lines().last()?.trim();
        let printable = line.chars().filter(|c| !c.is_control()).take(300).collect::<String>();
        (!printable.is_empty()).then_some(printable)
    }
}

/// How to start a process in a jail.
#[derive(Debug)]
pub struct JailCommand<'a> {
    /// The program.
    pub program: &'a Program,
    /// Its arguments, the first is its name.
    pub arguments: Vec<CString>,
    /// Its cgroup, if any.
    pub cgroup: Option<BorrowedFd<'a>>,
    /// A folder on which the empty root is mounted, where the host does not see it.
    pub root: &'a Path,
    /// Its uid and gid.
    pub identity: u32,
    /// Maximum size in bytes to which it can make a file grow.
    pub file_bytes_max: u64,
    /// Bytes of guest memory that it may pin for devices.
    pub pinned_bytes: u64,
    /// It is killed when the calling thread ends, instead of outliving the agent.
    pub ends_with_caller: bool,
    /// Descriptors that it gets, numbered from [`FIRST_DESCRIPTOR`].
    pub descriptors: Vec<BorrowedFd<'a>>,
}

/// Number of the first descriptor that is passed.
pub const FIRST_DESCRIPTOR: i32 = 3;

/// A process in its jail.
#[derive(Debug)]
pub struct JailedProcess {
    /// Process id.
    pub pid: i32,
    /// Its pidfd.
    pub pidfd: OwnedFd,
    /// Its output on standard error.
    pub stderr: Stderr,
}

/// Starts a process in a jail and waits until it has executed the program.
///
/// # Errors
/// See [`JailError`]; no process is left then.
pub fn start(command: &JailCommand) -> Result<JailedProcess, JailError> {
    let stderr = Stderr::new()?;
    let null = File::options().read(true).write(true).open("/dev/null").map_err(prepare("open /dev/null"))?;
    let streams = [null.as_fd(), null.as_fd(), stderr.0.as_fd()];
    let own = std::iter::once(command.program.image.as_fd()).chain(command.cgroup);
    let descriptors: Vec<BorrowedFd> =
        own.chain(streams).chain(command.descriptors.iter().copied()).collect();
    let JailCommand { identity, file_bytes_max, pinned_bytes, ends_with_caller, .. } = *command;
    let (arguments, has_cgroup) = (command.arguments.clone(), command.cgroup.is_some());
    let settings = spawn::Settings {
        arguments,
        identity,
        file_bytes_max,
        pinned_bytes,
        ends_with_caller,
        has_cgroup,
        scheduler: cores::Scheduler::current(),
    };
    let (pid, pidfd) = launcher::start(command.root, settings, &descriptors)?;
    Ok(JailedProcess { pid, pidfd, stderr })
}
