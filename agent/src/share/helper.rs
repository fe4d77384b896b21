//! The process that starts a virtiofsd. It is the agent's program again, because only a process without
//! threads can enter a new user namespace.
//!
//! Standard input is the listening socket, standard output is the mount, and standard error is a socket to
//! the agent. The arguments are the daemon's program, the file for refusals, possibly the option for a saved
//! state, and then `ro:SUBPATH` or `rw:SUBPATH` for each part of a share. Without parts it serves a volume.
//! It resolves subpaths only after it has given up root.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, mkdirat, umask};
use nix::unistd::{self, AccessFlags, Gid, Uid};

use super::supervisor::Supervisor;
use super::turns::Writer;
use super::{no_setuid, tree};
use crate::jail::cores;
use crate::system;

/// The name under which the agent's program is this helper.
pub const NAME: &str = "blixard-share";
/// A folder that every host has, that every user can reach, and that the daemon does not need.
const STAGE: &str = "/sys";
const WHOLE: &str = "/sys/whole";
const PARTS: &str = "/sys/parts";
const NONE: Option<&str> = None;

/// Options that virtiofsd has since version 1.10.
const OPTIONS: [&str; 8] = [
    "--fd=0",
    // The served folder becomes its root, in process and network namespaces of its own.
    "--sandbox=namespace",
    // A guest sees the changes of others within a second. With `never`, guests could not map files.
    "--cache=auto",
    // Other attributes hold capabilities, access lists and labels, which the host would obey.
    "--xattrmap=:ok:all:user.:user.::unsupported:all:::",
    // Without it, a guest asks for the file's capabilities before each write.
    "--killpriv-v2",
    "--modcaps=-mknod:-setfcap",
    "--no-announce-submounts",
    "--log-level=error",
];

/// Without this option, one deleted file in the guest's cache would make a saved state invalid. Version 1.10
/// lacks it.
pub(super) const CONTINUES: &str = "--migration-on-error=guest-error";

fn cannot<E: Display>(what: &str) -> impl Fn(E) -> String {
    move |error| format!("cannot {what}: {error}")
}

/// Returns when the daemon has ended or cannot start.
pub fn run() -> ExitCode {
    let Err(problem) = serve() else { return ExitCode::SUCCESS };
    let _ = writeln!(io::stderr(), "{problem}");
    ExitCode::FAILURE
}

fn serve() -> Result<(), String> {
    // The kernel has named the process after the link `exe`.
    let _ = fs::write("/proc/self/comm", NAME);
    let mut words = std::env::args_os().skip(1).peekable();
    let program = words.next().unwrap_or_default();
    let refusals =
        File::create(words.next().unwrap_or_default()).map_err(cannot("create the file for refusals"))?;
    let supervisor = Supervisor { writer: Writer::new(system::random()?), refusals };
    let continues = words.next_if(|word| word == CONTINUES);
    let parts: Vec<String> = words.map(|word| word.to_string_lossy().into_owned()).collect();
    give_up_root().map_err(cannot("enter a user namespace"))?;
    attach_whole().map_err(cannot("attach the folder"))?;
    nix::sys::prctl::set_no_new_privs().map_err(cannot("set no_new_privs"))?;
    let folder = if parts.is_empty() { WHOLE } else { select(&parts)? };
    let mut daemon = Command::new(program);
    daemon.args(OPTIONS).args(continues).args(["--shared-dir", folder]).stdout(Stdio::null());
    supervisor.run(&mut daemon).map(drop).map_err(cannot("execute virtiofsd"))
}

pub(super) fn give_up_root() -> io::Result<()> {
    cores::separate(cores::Scheduler::current())
        .map_err(|errno| io::Error::other(format!("core scheduling: {errno}")))?;
    unistd::setsid()?;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWNET)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    // virtiofsd mounts /proc. The kernel allows that only if it can see one of which no part is covered.
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), NONE)?;
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
    // The agent answers when it has written the maps of ids.
    unistd::write(io::stderr(), &[0])?;
    if unistd::read(io::stderr(), &mut [0])? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let (user, group) = (Uid::from_raw(0), Gid::from_raw(0));
    unistd::setgroups(&[])?;
    unistd::setresgid(group, group, group)?;
    Ok(unistd::setresuid(user, user, user)?)
}

fn attach_whole() -> io::Result<()> {
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    mount(Some("tmpfs"), STAGE, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    fs::create_dir(WHOLE)?;
    fs::create_dir(PARTS)?;
    tree::attach(io::stdout().as_fd(), WHOLE)
}

/// Returns a read-only folder that has the parts under the names 0, 1 and so on.
fn select(parts: &[String]) -> Result<&'static str, String> {
    for (number, part) in parts.iter().enumerate() {
        let (access, subpath) = part.split_once(':').unwrap_or_default();
        let attached = attach_part(subpath, access != "rw", &format!("{PARTS}/{number}"));
        attached.map_err(|error| match error.raw_os_error() {
            Some(libc::EXDEV) => format!("./{subpath} leads out of the share, or through an absolute link"),
            Some(libc::EACCES) => format!(
                "guests have no right to use ./{subpath}; give it to the user and the group of the share with chown"
            ),
            _ => format!("cannot use ./{subpath}: {error}"),
        })?;
    }
    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(NONE, STAGE, NONE, read_only, NONE).map_err(cannot("protect the list of parts"))?;
    no_setuid::install().map_err(cannot("forbid set-uid programs"))?;
    Ok(PARTS)
}

fn attach_part(subpath: &str, read_only: bool, place: &str) -> io::Result<()> {
    let part = File::from(open_or_create(subpath)?);
    let kind = part.metadata()?.file_type();
    if kind.is_dir() {
        let needed = if read_only { AccessFlags::X_OK } else { AccessFlags::W_OK };
        unistd::faccessat(&part, ".", needed, AtFlags::empty())?;
        fs::create_dir(place)?;
    } else if kind.is_file() {
        File::create(place)?;
    } else {
        return Err(io::Error::other("sockets, pipes and devices cannot be shared with a VM"));
    }
    let mount = tree::of(part.as_fd())?;
    tree::restrict(mount.as_fd(), read_only, None)?;
    tree::attach(mount.as_fd(), place)
}

/// Missing folders are created, as in Docker.
fn open_or_create(subpath: &str) -> nix::Result<OwnedFd> {
    let beneath = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(beneath);
    let mut path = PathBuf::from(".");
    let mut found = openat2(io::stdout(), &path, how)?;
    for name in subpath.split_terminator('/') {
        path.push(name);
        found = match mkdirat(&found, name, Mode::from_bits_truncate(0o755)) {
            Ok(()) | Err(Errno::EEXIST) => openat2(io::stdout(), &path, how)?,
            Err(errno) => return Err(errno),
        };
    }
    Ok(found)
}
