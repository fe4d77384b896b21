//! Starts one `blixard-fs`. It outlives the agent, and ends when its only connection is closed.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use super::account::Account;
use super::{helper, ids, tree};
use crate::{durable, system};

/// What the operator can do if the program is missing.
pub const FIX: &str = "install blixard-fs beside blixard-agent, or name it with --fs";
/// Longest wait for each answer of a new daemon.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
/// `VHOST_USER_GET_FEATURES` in version 1 of the protocol. It changes nothing, and its reply has 20 bytes.
const GET_FEATURES: [u8; 12] = [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
/// How much of a failed daemon's output is reported, in bytes.
const OUTPUT_BYTES_MAX: u64 = 1500;

/// Whom the files belong to on the host.
#[derive(Debug)]
pub enum Owners {
    /// A volume stores the ids of guests unchanged.
    Guest,
    /// User and group of a share. See [`ids::map`].
    Declared(u32, u32),
    /// The daemon has the rights of this user. It has a user namespace with the host's ids all the same: so
    /// the user cannot trace it, and it cannot trace the user's programs.
    Of(Account),
}

/// What a daemon serves.
#[derive(Debug)]
pub struct Served {
    /// A mount that is attached nowhere.
    pub tree: OwnedFd,
    pub read_only: bool,
    pub owners: Owners,
    /// The subpaths of a share or an offer, and whether each is read-only.
    pub parts: Vec<(String, bool)>,
}

/// Returns the process id and the connection for the VMM when the daemon answers on it. `name` is its first
/// argument, and `sockets` is a folder of root. `limit` moves a process into the VM's cgroup.
///
/// # Errors
/// The kind is `Unsupported` if the process has given a reason, which another attempt would not remove.
pub fn start(
    program: &Path,
    name: &str,
    served: &Served,
    sockets: &Path,
    limit: impl FnOnce(i32) -> io::Result<()>,
) -> io::Result<(i32, OwnedFd)> {
    let path = sockets.join(format!("{:x}.fs", system::random().map_err(io::Error::other)? >> 32));
    let listener = UnixListener::bind(&path)?;
    let connection = UnixStream::connect(&path)?;
    durable::remove_file(&path)?;
    let account = if let Owners::Of(account) = &served.owners { Some(account.clone()) } else { None };
    let task =
        helper::Task { program: program.into(), name: name.into(), account, parts: served.parts.clone() };
    let (link, mut command) = command(helper::NAME, served)?;
    let mut child = command.arg(serde_json::to_string(&task)?).stdin(OwnedFd::from(listener)).spawn()?;
    drop(command);
    let pid = child.id().cast_signed();
    let started = confine(pid, served, &link, limit).and_then(|()| greet(&connection));
    if started.is_err() {
        let _ = child.kill();
    }
    thread::Builder::new().name(helper::DAEMON.into()).spawn(move || child.wait())?;
    started.map(|()| (pid, connection.into())).map_err(|error| reason(&link).unwrap_or(error))
}

/// Starts a daemon as for a VM, and ends it.
pub fn try_out(program: &Path, served: &Served, sockets: &Path) -> io::Result<()> {
    start(program, "blixard-fs-trial", served, sockets, |_| Ok(())).map(drop)
}

/// The command for the agent's program as the helper `name`, and the socket to that helper. The socket
/// reports the helper's end only after the command is dropped.
pub(super) fn command(name: &str, served: &Served) -> io::Result<(UnixStream, Command)> {
    let (link, theirs) = UnixStream::pair()?;
    link.set_read_timeout(Some(ANSWER_TIME_MAX))?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name).env_clear().current_dir("/");
    command.stdout(served.tree.try_clone()?).stderr(OwnedFd::from(theirs));
    Ok((link, command))
}

/// Does what the helper cannot do from inside its user namespace.
pub(super) fn confine(
    pid: i32,
    served: &Served,
    mut link: &UnixStream,
    limit: impl FnOnce(i32) -> io::Result<()>,
) -> io::Result<()> {
    let mut first = [0];
    link.read_exact(&mut first)?;
    if first != [0] {
        return Err(reason(first.as_slice().chain(link)).unwrap_or_else(|| io::ErrorKind::InvalidData.into()));
    }
    let (uid_map, gid_map) = match served.owners {
        Owners::Guest => (ids::map(0), ids::map(0)),
        Owners::Declared(uid, gid) => (ids::map(uid), ids::map(gid)),
        Owners::Of(_) => (ids::unchanged("uid_map")?, ids::unchanged("gid_map")?),
    };
    fs::write(format!("/proc/{pid}/uid_map"), uid_map)?;
    fs::write(format!("/proc/{pid}/gid_map"), gid_map)?;
    let users = File::open(format!("/proc/{pid}/ns/user"))?;
    let mapped = matches!(served.owners, Owners::Guest).then(|| users.as_fd());
    tree::restrict(served.tree.as_fd(), served.read_only, mapped)?;
    // Not earlier, because `is_daemon` must hold for it in the cgroup.
    limit(pid)?;
    link.write_all(&[0])
}

fn greet(mut connection: &UnixStream) -> io::Result<()> {
    connection.set_read_timeout(Some(ANSWER_TIME_MAX))?;
    connection.write_all(&GET_FEATURES)?;
    connection.read_exact(&mut [0; 20])?;
    connection.set_read_timeout(None)
}

/// What a process that has ended has printed.
pub(super) fn reason(output: impl Read) -> Option<io::Error> {
    let mut bytes = Vec::new();
    let _ = output.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes);
    let text = String::from_utf8_lossy(&bytes).replace(char::is_control, " ");
    (!text.trim().is_empty()).then(|| io::Error::new(io::ErrorKind::Unsupported, text.trim()))
}

/// Whether a process in the cgroup of a VM is a daemon. The VMM is in the agent's user namespace.
pub fn is_daemon(pid: i32) -> bool {
    fs::read(format!("/proc/{pid}/uid_map")).ok() != fs::read("/proc/self/uid_map").ok()
}
