//! Messages with file descriptors on a Unix socket (`SCM_RIGHTS`).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::cmsg_space;
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The most descriptors that Linux passes in one message (`SCM_MAX_FD`).
pub const PASSED_MAX: usize = 253;
const ROOM: usize = cmsg_space!(ScmRights(PASSED_MAX));

/// What [`send`] does if the socket is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfFull {
    /// It waits, unless the socket is non-blocking.
    Wait,
    /// It fails with [`io::ErrorKind::WouldBlock`].
    Fail,
}

/// A received message.
#[derive(Debug)]
pub struct Received {
    /// Its full length, which is larger than the buffer if the message was cut off.
    pub length: usize,
    /// The descriptors that came with it, close-on-exec.
    pub descriptors: Vec<OwnedFd>,
    /// More descriptors came than the caller allows or the process can have. The rest are closed.
    pub too_many: bool,
}

/// Sends `parts` as one message. A closed socket causes no signal.
///
/// # Errors
/// The system call fails, or a stream takes only some of the bytes.
pub fn send(
    socket: BorrowedFd<'_>,
    parts: &[IoSlice<'_>],
    descriptors: &[BorrowedFd<'_>],
    if_full: IfFull,
) -> io::Result<()> {
    let mut room = [MaybeUninit::uninit(); ROOM];
    let mut control = SendAncillaryBuffer::new(&mut room);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(Errno::INVAL.into());
    }
    let mut flags = SendFlags::NOSIGNAL;
    flags.set(SendFlags::DONTWAIT, if_full == IfFull::Fail);
    let sent = sendmsg(socket, parts, &mut control, flags)?;
    let whole: usize = parts.iter().map(|part| part.len()).sum();
    if sent == whole { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Receives the next message, with at most `most` descriptors. It never waits.
///
/// # Errors
/// [`io::ErrorKind::WouldBlock`] if there is no message, or another error of the system call.
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8], most: usize) -> io::Result<Received> {
    let mut room = [MaybeUninit::uninit(); ROOM];
    // The kernel opens only the descriptors that fit. Alignment can leave room for a few more than `most`.
    let room = room.get_mut(..cmsg_space!(ScmRights(most.min(PASSED_MAX)))).unwrap_or_default();
    let mut control = RecvAncillaryBuffer::new(room);
    let flags = RecvFlags::TRUNC | RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let message = recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, flags)?;
    let mut descriptors = Vec::new();
    for part in control.drain() {
        if let RecvAncillaryMessage::ScmRights(passed) = part {
            descriptors.extend(passed);
        }
    }
    let too_many = message.flags.contains(ReturnFlags::CTRUNC) || descriptors.len() > most;
    descriptors.truncate(most);
    Ok(Received { length: message.bytes, descriptors, too_many })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::{UnixDatagram, UnixStream};

    use super::*;

    #[test]
    fn descriptors_arrive_in_order_and_a_cut_message_has_its_full_length() {
        let (left, right) = UnixDatagram::pair().unwrap();
        let streams = [(); 3].map(|()| UnixStream::pair().unwrap());
        let passed = streams.each_ref().map(|(theirs, _)| theirs.as_fd());
        send(left.as_fd(), &[IoSlice::new(b"thr"), IoSlice::new(b"ee")], &passed, IfFull::Fail).unwrap();
        let mut buffer = [0; 4];
        let got = receive(right.as_fd(), &mut buffer, 3).unwrap();
        assert_eq!((got.length, &buffer, got.descriptors.len(), got.too_many), (5, b"thre", 3, false));
        for (number, ((_, mut ours), theirs)) in (0..).zip(streams.into_iter().zip(got.descriptors)) {
            File::from(theirs).write_all(&[number]).unwrap();
            let mut byte = [9];
            ours.read_exact(&mut byte).unwrap();
            assert_eq!(byte, [number]);
        }
        assert_eq!(receive(right.as_fd(), &mut buffer, 3).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn the_limit_of_descriptors_is_exact() {
        let (left, right) = UnixDatagram::pair().unwrap();
        let file = File::open("/dev/null").unwrap();
        let pass =
            |count| send(left.as_fd(), &[IoSlice::new(b"x")], &vec![file.as_fd(); count], IfFull::Fail);
        for most in [0, 1, 2, 15, 16, PASSED_MAX] {
            for count in [0, 1, 2, 3, 15, 16, 17, 40, PASSED_MAX] {
                pass(count).unwrap();
                let got = receive(right.as_fd(), &mut [0], most).unwrap();
                assert_eq!((got.descriptors.len(), got.too_many), (count.min(most), count > most));
            }
        }
        assert!(pass(PASSED_MAX + 1).is_err() && pass(2 * PASSED_MAX).is_err());
    }
}
