//! Gives a new daemon the state of an earlier one, before the VMM gets the connection (QEMU's
//! docs/interop/vhost-user.rst, "Migrating back-end state").

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_util::descriptors::{self, IfFull};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, UnixCredentials, recvmsg, setsockopt, sockopt};

const GET_PROTOCOL_FEATURES: u32 = 15;
const SET_PROTOCOL_FEATURES: u32 = 16;
const SET_DEVICE_STATE_FD: u32 = 42;
const CHECK_DEVICE_STATE: u32 = 43;
const PROTOCOL_F_DEVICE_STATE: u64 = 1 << 19;
const VERSION: u32 = 1;
/// The direction "load" and the phase "stopped".
const LOAD_STOPPED: u64 = 1;
/// The reply of a daemon that uses the descriptor which it was given.
const TAKES_DESCRIPTOR: u64 = 0x100;
/// Longest wait for a daemon. It opens all files of its guest again.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// `write` writes the state. Returns the daemon's process id.
pub fn load(
    connection: &UnixStream,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<i32> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_write_timeout(Some(WAIT_MAX))?;
    connection.set_read_timeout(Some(WAIT_MAX))?;
    note_senders(connection, true)?;
    send(connection, GET_PROTOCOL_FEATURES, None, &[])?;
    let pid = sender(connection)?;
    note_senders(connection, false)?;
    let features = receive(connection)? & PROTOCOL_F_DEVICE_STATE;
    send(connection, SET_PROTOCOL_FEATURES, Some(features), &[])?;
    send(connection, SET_DEVICE_STATE_FD, Some(LOAD_STOPPED), &[theirs.as_fd()])?;
    drop(theirs);
    let refused = || io::Error::other("blixard-fs cannot load the saved state");
    if receive(connection)? != TAKES_DESCRIPTOR {
        return Err(refused());
    }
    write(&mut &ours)?;
    drop(ours);
    send(connection, CHECK_DEVICE_STATE, None, &[])?;
    if receive(connection)? != 0 {
        return Err(refused());
    }
    connection.set_read_timeout(None).map(|()| pid)
}

/// Whether the kernel notes for [`sender`] who writes to the other end.
pub fn note_senders(socket: &UnixStream, notes: bool) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::PassCred, &notes)?)
}

/// Waits for bytes without taking them, and returns the id of the process that has sent them. The agent does
/// not record its daemons.
pub fn sender(socket: &UnixStream) -> io::Result<i32> {
    let (mut byte, mut control) = ([0], nix::cmsg_space!(UnixCredentials));
    let (mut slices, flags) = ([IoSliceMut::new(&mut byte)], MsgFlags::MSG_PEEK | MsgFlags::MSG_CMSG_CLOEXEC);
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut slices, Some(&mut control), flags)?;
    match message.cmsgs()?.next() {
        Some(ControlMessageOwned::ScmCredentials(sender)) if message.bytes > 0 => Ok(sender.pid()),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

fn send(connection: &UnixStream, request: u32, body: Option<u64>, passed: &[BorrowedFd]) -> io::Result<()> {
    let mut message = [request, VERSION, if body.is_some() { 8 } else { 0 }].map(u32::to_le_bytes).concat();
    message.extend(body.into_iter().flat_map(u64::to_le_bytes));
    descriptors::send(connection.as_fd(), &[IoSlice::new(&message)], passed, IfFull::Wait)
}

/// All these replies have a header of 12 bytes and one number.
fn receive(mut connection: &UnixStream) -> io::Result<u64> {
    let mut body = [0; 8];
    connection.read_exact(&mut [0; 12])?;
    connection.read_exact(&mut body).map(|()| u64::from_le_bytes(body))
}
