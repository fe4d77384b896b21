//! The host's end of a network card: a tap device whose frames begin with a virtio-net header.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use crate::ioctl;
use crate::virtio::iovec::IoVecs;
use crate::virtio::socket;

/// Bytes of `struct virtio_net_hdr` in front of each frame (virtio 1.3 section 5.1.6).
pub const HEADER: usize = 12;
/// Longest frame with its header: an IP packet of 65535 bytes behind an Ethernet header with a VLAN tag.
pub const FRAME_MAX: usize = HEADER + 18 + 65535;

/// Work that the driver does instead of the host. The values are those of `include/uapi/linux/if_tun.h`.
pub mod offload {
    /// Checksums may be missing.
    pub const CSUM: u32 = 1;
    /// TCP over IPv4 may come in frames larger than the MTU.
    pub const TSO4: u32 = 2;
    /// The same over IPv6.
    pub const TSO6: u32 = 4;
    /// TCP segments with an ECN mark may be in such frames.
    pub const TSO_ECN: u32 = 8;
    /// UDP over IPv4 may come in frames larger than the MTU. The kernel only takes it together with [`USO6`].
    pub const USO4: u32 = 0x20;
    /// The same over IPv6.
    pub const USO6: u32 = 0x40;
}

// include/uapi/linux/if_tun.h: _IOW('T', 208, unsigned int), _IOR('T', 210, unsigned int),
// _IOW('T', 216, int), _IOW('T', 217, int).
const TUNSETOFFLOAD: libc::Ioctl = ioctl::number(0x4004_54d0);
const TUNGETIFF: libc::Ioctl = ioctl::number(0x8004_54d2);
const TUNSETVNETHDRSZ: libc::Ioctl = ioctl::number(0x4004_54d8);
const TUNSETQUEUE: libc::Ioctl = ioctl::number(0x4004_54d9);
const IFF_TAP: u16 = 2;
const IFF_NO_PI: u16 = 0x1000;
const IFF_VNET_HDR: u16 = 0x4000;
const IFF_MULTI_QUEUE: u16 = 0x0100;
const IFF_ATTACH_QUEUE: u16 = 0x0200;
const IFF_DETACH_QUEUE: u16 = 0x0400;

/// Why a descriptor cannot be used as a tap.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    /// It is not a tap device, or has no interface.
    #[error("the descriptor is not a tap queue with an interface")]
    NotATap(#[source] io::Error),
    /// It lacks at least one of the flags `IFF_TAP`, `IFF_NO_PI` and `IFF_VNET_HDR`.
    #[error("the tap has flags {0:#06x}, but needs IFF_TAP, IFF_NO_PI and IFF_VNET_HDR")]
    Flags(u16),
    /// The length of the header cannot be set.
    #[error("cannot set the tap's header length to {HEADER} bytes")]
    Header(#[source] io::Error),
    /// It cannot be made non-blocking.
    #[error("cannot make the tap non-blocking")]
    NonBlocking(#[source] io::Error),
}

/// How a transfer of a frame ended.
#[derive(Debug)]
pub enum Outcome {
    /// The frame was transferred, with this many bytes.
    Done(usize),
    /// There is no frame or no room at the moment.
    Wait,
    /// The kernel refused this frame. The next one may pass.
    Refused,
    /// The interface is gone.
    Gone,
}

/// A queue of a tap.
pub struct Tap {
    fd: OwnedFd,
    is_tap: bool,
    /// UDP frames larger than the MTU pass in both directions.
    uso: bool,
    /// Its interface can have several queues.
    is_multi_queue: bool,
    /// The interface uses this queue.
    attached: bool,
}

impl Tap {
    /// Prepares a tap queue.
    ///
    /// # Errors
    /// Why it cannot be used.
    pub fn new(fd: OwnedFd) -> Result<Self, TapError> {
        let flags = interface_flags(fd.as_fd()).map_err(TapError::NotATap)?;
        let needed = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR;
        if flags & needed != needed {
            return Err(TapError::Flags(flags));
        }
        socket::set_nonblocking(&fd).map_err(TapError::NonBlocking)?;
        let length: libc::c_int = 12;
        // SAFETY: TUNSETVNETHDRSZ reads one int, from `length`.
        let result = unsafe { libc::ioctl(fd.as_raw_fd(), TUNSETVNETHDRSZ, &raw const length) };
        answer(result).map_err(TapError::Header)?;
        let is_multi_queue = flags & IFF_MULTI_QUEUE != 0;
        let mut tap = Self { fd, is_tap: true, uso: false, is_multi_queue, attached: true };
        // Linux 6.2 and later take all of these.
        let all = offload::CSUM | offload::TSO4 | offload::TSO6 | offload::USO4 | offload::USO6;
        tap.uso = tap.set_offload(all).is_ok() && tap.set_offload(0).is_ok();
        Ok(tap)
    }

    /// Uses a datagram socket instead of a tap. Each datagram is a frame with a header.
    ///
    /// # Errors
    /// It cannot be made non-blocking.
    pub fn from_datagrams(fd: OwnedFd) -> Result<Self, TapError> {
        socket::set_nonblocking(&fd).map_err(TapError::NonBlocking)?;
        Ok(Self { fd, is_tap: false, uso: true, is_multi_queue: true, attached: true })
    }

    /// Whether UDP frames larger than the MTU pass, in both directions.
    pub fn has_uso(&self) -> bool {
        self.uso
    }

    /// Whether its interface can have several queues.
    pub fn is_multi_queue(&self) -> bool {
        self.is_multi_queue
    }

    /// Attaches this queue to the interface or detaches it. The kernel spreads flows over the attached
    /// queues. Frames that wait in a queue are lost when it is detached.
    ///
    /// # Errors
    /// The system call failed.
    pub fn attach(&mut self, attached: bool) -> io::Result<()> {
        if self.attached == attached {
            return Ok(());
        }
        if self.is_tap {
            let mut request = [0u8; 40];
            let flag = if attached { IFF_ATTACH_QUEUE } else { IFF_DETACH_QUEUE };
            for (to, from) in request.iter_mut().skip(16).zip(flag.to_ne_bytes()) {
                *to = from;
            }
            // SAFETY: TUNSETQUEUE reads a struct ifreq of 40 bytes, from `request`.
            answer(unsafe { libc::ioctl(self.fd.as_raw_fd(), TUNSETQUEUE, request.as_ptr()) })?;
        }
        self.attached = attached;
        Ok(())
    }

    /// The descriptor, to be watched.
    pub fn raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }

    /// Sets which work the kernel may leave undone in frames for the guest, a set of [`offload`] bits.
    ///
    /// # Errors
    /// The system call failed.
    pub fn set_offload(&self, bits: u32) -> io::Result<()> {
        if !self.is_tap {
            return Ok(());
        }
        // SAFETY: TUNSETOFFLOAD takes a number, no memory.
        answer(unsafe { libc::ioctl(self.fd.as_raw_fd(), TUNSETOFFLOAD, libc::c_ulong::from(bits)) })
    }

    /// Receives a frame into guest memory, which has room for [`FRAME_MAX`].
    pub fn receive(&self, into: &IoVecs) -> Outcome {
        outcome(|| into.read_from(self.fd.as_fd()))
    }

    /// Receives a frame into memory of this process.
    pub fn receive_here(&self, into: &mut [u8]) -> Outcome {
        // SAFETY: `into` is writable for its whole length while the call runs and nothing else refers to it.
        let read = |into: &mut [u8]| unsafe {
            libc::read(self.fd.as_raw_fd(), into.as_mut_ptr().cast(), into.len())
        };
        outcome(|| usize::try_from(read(into)).map_err(|_| io::Error::last_os_error()))
    }

    /// Sends a frame out of guest memory.
    pub fn send(&self, frame: &IoVecs) -> Outcome {
        outcome(|| frame.write_to(self.fd.as_fd()))
    }
}

fn outcome(mut act: impl FnMut() -> io::Result<usize>) -> Outcome {
    loop {
        match act() {
            Ok(count) => return Outcome::Done(count),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Outcome::Wait,
            Err(error) => {
                return match error.raw_os_error() {
                    Some(libc::EBADFD | libc::EBADF | libc::ENODEV | libc::ENOTCONN | libc::ECONNREFUSED) => {
                        Outcome::Gone
                    }
                    _ => Outcome::Refused,
                };
            }
        }
    }
}

fn interface_flags(fd: BorrowedFd<'_>) -> io::Result<u16> {
    // struct ifreq: a name of 16 bytes, then a union of 24 whose first two are the flags.
    let mut request = [0u8; 40];
    // SAFETY: TUNGETIFF writes a struct ifreq of 40 bytes, to `request`.
    answer(unsafe { libc::ioctl(fd.as_raw_fd(), TUNGETIFF, request.as_mut_ptr()) })?;
    let [.., low, high] = request.first_chunk::<18>().copied().unwrap_or([0; 18]);
    Ok(u16::from_ne_bytes([low, high]))
}

fn answer(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
