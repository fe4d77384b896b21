//! Non-blocking operations on stream sockets that the standard library does not offer as one system call.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::time::Duration;

/// Which half of a stream ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Half {
    /// The half from which we read.
    Read,
    /// The half to which we write.
    Write,
}

/// Accepts the next client of a listener. Its socket is non-blocking and closed on exec.
///
/// # Errors
/// The system call failed, with `WouldBlock` if there is no client.
pub fn accept(listener: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let flags = libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    let (no_address, no_length) = (std::ptr::null_mut(), std::ptr::null_mut());
    // SAFETY: the address of the client is not asked for, so the call writes nothing.
    let fd = unsafe { libc::accept4(listener.as_raw_fd(), no_address, no_length, flags) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel just made this descriptor for us.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Sends some of `data` without waiting. Returns the number of bytes.
///
/// # Errors
/// The system call failed, with `WouldBlock` if there is no room.
pub fn send(socket: BorrowedFd<'_>, data: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
    // SAFETY: `data` is readable for its whole length while the call runs.
    let sent = unsafe { libc::send(socket.as_raw_fd(), data.as_ptr().cast(), data.len(), flags) };
    count_of(sent)
}

/// Receives into `data` without waiting. With `peek`, the bytes stay in the socket. Returns their number, 0
/// at the end of the stream.
///
/// # Errors
/// The system call failed, with `WouldBlock` if there is nothing to receive.
pub fn receive(socket: BorrowedFd<'_>, data: &mut [u8], peek: bool) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | if peek { libc::MSG_PEEK } else { 0 };
    // SAFETY: `data` is writable for its whole length while the call runs and nothing else refers to it.
    let received = unsafe { libc::recv(socket.as_raw_fd(), data.as_mut_ptr().cast(), data.len(), flags) };
    count_of(received)
}

/// Waits until there is something to receive or the stream has ended, for at most `limit`.
pub fn wait_readable(socket: BorrowedFd<'_>, limit: Duration) {
    let mut wanted = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer is to one entry. After a failure the caller finds nothing to receive.
    unsafe { libc::poll(&raw mut wanted, 1, limit.as_millis().try_into().unwrap_or(i32::MAX)) };
}

/// Ends one half of a stream.
pub fn shut_down(socket: BorrowedFd<'_>, half: Half) {
    let how = match half {
        Half::Read => libc::SHUT_RD,
        Half::Write => libc::SHUT_WR,
    };
    // SAFETY: no memory is involved. The only possible failure is that the stream has already ended.
    let _over = unsafe { libc::shutdown(socket.as_raw_fd(), how) };
}

/// Whether `fd` is a Unix stream socket that listens.
pub fn is_unix_listener(fd: BorrowedFd<'_>) -> bool {
    let option = |name| socket_option(fd, name);
    option(libc::SO_DOMAIN) == Some(libc::AF_UNIX)
        && option(libc::SO_TYPE) == Some(libc::SOCK_STREAM)
        && option(libc::SO_ACCEPTCONN) == Some(1)
}

fn socket_option(fd: BorrowedFd<'_>, name: libc::c_int) -> Option<libc::c_int> {
    let mut value: libc::c_int = 0;
    let mut length = libc::socklen_t::try_from(size_of_val(&value)).ok()?;
    let to = (&raw mut value).cast();
    // SAFETY: `to` has room for `length` bytes, the size of an int, which is the type of these options.
    let result = unsafe { libc::getsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, name, to, &raw mut length) };
    (result == 0).then_some(value)
}

/// Makes `fd` non-blocking.
///
/// # Errors
/// The system call failed.
pub fn set_nonblocking(fd: &impl AsRawFd) -> io::Result<()> {
    // SAFETY: F_GETFL involves no memory.
    let flags = unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_GETFL) };
    if flags < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: F_SETFL takes an int.
    let result = unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_SETFL, flags | libc::O_NONBLOCK) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn count_of(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
