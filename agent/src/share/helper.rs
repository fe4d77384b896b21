//! The process that becomes a `blixard-fs`. It is the agent's program again, because only a process without
//! threads can enter a new user namespace.
//!
//! Standard input is the listening socket, standard output is the mount, and standard error is a socket to
//! the agent. The only argument is its task as JSON. It resolves subpaths with the rights that the daemon is
//! going to have.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, fstat, mkdirat, umask};
use nix::unistd::{self, AccessFlags, Gid, Uid};
use serde::{Deserialize, Serialize};

use super::account::Account;
use super::tree;
use crate::jail::cores;

/// The name under which the agent's program is this helper.
pub const NAME: &str = "blixard-share";
/// The name of the daemon's program and of its process.
pub const DAEMON: &str = "blixard-fs";
/// A folder that every host has, that every user can reach, and that the daemon does not need.
const STAGE: &str = "/sys";
const WHOLE: &str = "/sys/whole";
const PARTS: &str = "/sys/parts";
const NONE: Option<&str> = None;

/// What a helper is to start.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    pub program: PathBuf,
    /// The daemon's first argument.
    pub name: String,
    /// The user who has offered the folder.
    pub account: Option<Account>,
    /// The subpaths, and whether each is read-only. A volume has none.
    pub parts: Vec<(String, bool)>,
}

fn cannot<E: Display>(what: &str) -> impl Fn(E) -> String {
    move |error| format!("cannot {what}: {error}")
}

/// Returns only if the daemon cannot start.
pub fn run() -> ExitCode {
    let Err(problem) = serve();
    let _ = writeln!(io::stderr(), "{problem}");
    ExitCode::FAILURE
}

fn serve() -> Result<!, String> {
    let word = std::env::args().nth(1).unwrap_or_default();
    let task: Task = serde_json::from_str(&word).map_err(cannot("read the task"))?;
    // Later the folder of the program may be closed to this process.
    let program = File::open(&task.program).map_err(cannot(&format!("open {}", task.program.display())))?;
    give_up_root().map_err(cannot("enter a user namespace"))?;
    attach_whole().map_err(cannot("attach the folder"))?;
    // The kernel names a process after the path that it executes.
    let named = format!("{STAGE}/{DAEMON}");
    std::os::unix::fs::symlink(path_of(program.as_fd()), &named).map_err(cannot("name the daemon"))?;
    let mut daemon = Command::new(named);
    daemon.arg0(&task.name).stdout(Stdio::null());
    if let Some(Account { uid: uid @ 1.., gid, groups, .. }) = &task.account {
        let groups: Vec<String> = [gid].into_iter().chain(groups).map(u32::to_string).collect();
        daemon.arg("--user").arg(format!("{uid}:{}", groups.join(",")));
    }
    if task.parts.is_empty() {
        daemon.args(["--set-uid", WHOLE]);
    } else {
        select(&task)?;
        daemon.arg(PARTS);
    }
    Err(format!("cannot execute {}: {}", task.program.display(), daemon.exec()))
}

fn path_of(file: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

pub(super) fn give_up_root() -> io::Result<()> {
    cores::separate(cores::Scheduler::current())
        .map_err(|errno| io::Error::other(format!("core scheduling: {errno}")))?;
    unistd::setsid()?;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWNET)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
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
    fs::create_dir(PARTS)?;
    attach(io::stdout().as_fd(), WHOLE)
}

/// Whether it is a folder, and not a regular file.
fn is_folder(file: BorrowedFd<'_>) -> io::Result<bool> {
    match SFlag::from_bits_truncate(fstat(file)?.st_mode & SFlag::S_IFMT.bits()) {
        SFlag::S_IFDIR => Ok(true),
        SFlag::S_IFREG => Ok(false),
        _ => Err(io::Error::other("sockets, pipes and devices cannot be shared with a VM")),
    }
}

fn attach(mount: BorrowedFd<'_>, place: &str) -> io::Result<()> {
    if is_folder(mount)? { fs::create_dir(place) } else { File::create(place).map(drop) }?;
    tree::attach(mount, place)
}

/// Makes [`PARTS`] a read-only folder that has the parts under the names 0, 1 and so on.
fn select(task: &Task) -> Result<(), String> {
    for (number, (subpath, read_only)) in task.parts.iter().enumerate() {
        // A user may mount a folder of others without `:ro`, as in Docker. Writes then fail.
        let opened = match &task.account {
            Some(account) => account.act(|| open_offered(subpath)),
            None => open_or_create(subpath).and_then(|part| usable(part, !read_only)),
        };
        let attached = opened.and_then(|part| tree::of(part.as_fd())).and_then(|mount| {
            tree::restrict(mount.as_fd(), *read_only, None)?;
            attach(mount.as_fd(), &format!("{PARTS}/{number}"))
        });
        attached.map_err(|error| match (error.raw_os_error(), &task.account) {
            (Some(libc::EXDEV), _) => format!("./{subpath} leads out of the share, or through an absolute link"),
            (Some(libc::ELOOP), Some(_)) => {
                format!("a part of ./{subpath} is now a link; repeat the command that has mounted it")
            }
            (Some(libc::EACCES), None) => format!(
                "guests have no right to use ./{subpath}; give it to the user and the group of the share with chown"
            ),
            (_, Some(account)) if subpath.is_empty() => format!("the user {} cannot use it: {error}", account.uid),
            _ => format!("cannot use ./{subpath}: {error}"),
        })?;
    }
    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(NONE, STAGE, NONE, read_only, NONE).map_err(cannot("protect the list of parts"))
}

/// The client has resolved all links, so one that is there now may be a guest's. It would lead to a neighbour
/// of the folders that the user has named.
fn open_offered(subpath: &str) -> io::Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    let how = how.resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let top = io::stdout().as_fd().try_clone_to_owned()?;
    usable(if subpath.is_empty() { top } else { openat2(top, subpath, how)? }, false)
}

fn usable(part: OwnedFd, must_write: bool) -> io::Result<OwnedFd> {
    let needed = match (is_folder(part.as_fd())?, must_write) {
        (true, true) => AccessFlags::W_OK,
        (true, false) => AccessFlags::X_OK,
        (false, _) => AccessFlags::R_OK,
    };
    unistd::faccessat(AT_FDCWD, path_of(part.as_fd()).as_str(), needed, AtFlags::AT_EACCESS)?;
    Ok(part)
}

/// Missing folders are created, as in Docker.
fn open_or_create(subpath: &str) -> io::Result<OwnedFd> {
    let beneath = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(beneath);
    let mut path = PathBuf::from(".");
    let mut found = io::stdout().as_fd().try_clone_to_owned()?;
    for name in subpath.split_terminator('/') {
        path.push(name);
        found = match mkdirat(&found, name, Mode::from_bits_truncate(0o755)) {
            Ok(()) | Err(Errno::EEXIST) => openat2(io::stdout(), &path, how)?,
            Err(errno) => return Err(errno.into()),
        };
    }
    Ok(found)
}
