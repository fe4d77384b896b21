//! Starts one virtiofsd. It outlives the agent, and ends when its only connection is closed.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use super::{helper, ids, tree};
use crate::{durable, guest_text};

/// Longest wait for each answer of a new daemon.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
/// `VHOST_USER_GET_FEATURES` in version 1 of the protocol. It changes nothing, and its reply has 20 bytes.
const GET_FEATURES: [u8; 12] = [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
/// How much of a failed daemon's output is reported, in bytes.
const OUTPUT_BYTES_MAX: u64 = 1500;
/// The file beside the sockets of a VM in which its supervisors name a refused database.
const REFUSALS: &str = "refused-database";

/// What a daemon serves.
#[derive(Debug)]
pub struct Served {
    /// A mount that is attached nowhere.
    pub tree: OwnedFd,
    pub read_only: bool,
    /// User and group of a share. A volume has none, and stores the ids of guests unchanged.
    pub owner: Option<(u32, u32)>,
    /// The subpaths of a share, and whether each is read-only.
    pub parts: Vec<(String, bool)>,
}

/// Returns the connection for the VMM when the daemon answers on it. `sockets` is a folder of root. `limit`
/// moves a process into the VM's cgroup. A daemon that `continues` is going to load a saved state.
///
/// # Errors
/// The kind is `Unsupported` if the process has given a reason, which another attempt would not remove.
pub fn start(
    program: &Path,
    served: &Served,
    sockets: &Path,
    continues: bool,
    limit: impl FnOnce(i32) -> io::Result<()>,
) -> io::Result<OwnedFd> {
    let path = sockets.join("fs.sock");
    durable::remove_file(&path)?;
    let listener = UnixListener::bind(&path)?;
    let connection = UnixStream::connect(&path)?;
    durable::remove_file(&path)?;
    let (link, mut command) = command(helper::NAME, served)?;
    let word =
        |(subpath, read_only): &(String, bool)| format!("{}:{subpath}", if *read_only { "ro" } else { "rw" });
    let mut child = command
        .arg(program)
        .arg(std::path::absolute(sockets.join(REFUSALS))?)
        .args(continues.then_some(helper::CONTINUES))
        .args(served.parts.iter().map(word))
        .stdin(OwnedFd::from(listener))
        .spawn()?;
    drop(command);
    let started = confine(child.id().cast_signed(), served, &link, limit).and_then(|()| greet(&connection));
    if started.is_err() {
        let _ = child.kill();
    }
    thread::Builder::new().name("virtiofsd".into()).spawn(move || child.wait())?;
    started.map(|()| connection.into()).map_err(|error| reason(&link).unwrap_or(error))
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
    let (uid, gid) = served.owner.unwrap_or_default();
    fs::write(format!("/proc/{pid}/uid_map"), ids::map(uid))?;
    fs::write(format!("/proc/{pid}/gid_map"), ids::map(gid))?;
    let users = File::open(format!("/proc/{pid}/ns/user"))?;
    tree::restrict(served.tree.as_fd(), served.read_only, served.owner.is_none().then(|| users.as_fd()))?;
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

/// The name of a database that the VM with these sockets could not open since its start.
pub fn refused_database(sockets: &Path) -> Option<String> {
    let bytes = durable::read_bounded(&sockets.join(REFUSALS), 4096).ok()??;
    String::from_utf8_lossy(&bytes).lines().next().map(guest_text::printable)
}

/// Whether a process in the cgroup of a VM is a daemon or its supervisor. The VMM is in the agent's user
/// namespace.
pub fn is_daemon(pid: i32) -> bool {
    fs::read(format!("/proc/{pid}/uid_map")).ok() != fs::read("/proc/self/uid_map").ok()
}
