//! TAP devices with one queue and a virtio-net header of 12 bytes. They stay when no process has them open.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;

use blixard_vmm_api::config::MacAddr;
use nix::errno::Errno;
use nix::libc::O_NONBLOCK;

use crate::raw;

/// The device that turns each open descriptor into a TAP.
const DEVICE: &str = "/dev/net/tun";
/// Bytes of `struct virtio_net_hdr_v1` (virtio 1.2 section 5.1.6).
const HEADER_BYTES: i32 = 12;

/// Why a TAP could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    /// The device cannot be opened.
    #[error("cannot open {DEVICE}; is the module tun loaded, and may this user read and write the device?")]
    Device(#[source] io::Error),
    /// Another process has it open.
    #[error("another process has the TAP {0} open")]
    Busy(String),
    /// An interface of this name exists, but is not such a TAP.
    #[error("the interface {0} exists and is not a TAP with one queue; remove it with: ip link delete {0}")]
    Other(String),
    /// The kernel refused.
    #[error("cannot {operation} of the TAP {name}")]
    Refused {
        /// What was tried.
        operation: &'static str,
        /// Name of the interface.
        name: String,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

/// Opens the TAP `name`, non-blocking, and creates it if there is none.
///
/// # Errors
/// See [`TapError`].
pub fn open(name: &str) -> Result<OwnedFd, TapError> {
    open_with(name, None)
}

/// Like [`open`], and sets the hardware address of a new TAP with the very next system call. udev replaces an
/// address that is still random when it looks at the TAP, even if another one is set in the meantime.
///
/// # Errors
/// See [`TapError`].
pub fn open_with(name: &str, mac: Option<MacAddr>) -> Result<OwnedFd, TapError> {
    let device: File = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(O_NONBLOCK)
        .open(DEVICE)
        .map_err(TapError::Device)?;
    let refused = |operation| {
        move |errno: Errno| TapError::Refused { operation, name: name.to_owned(), source: errno.into() }
    };
    raw::attach(&device, name).map_err(|errno| match errno {
        Errno::EBUSY => TapError::Busy(name.to_owned()),
        Errno::EINVAL => TapError::Other(name.to_owned()),
        errno => refused("set the type")(errno),
    })?;
    if let Some(mac) = mac {
        raw::set_address(&device, mac.0).map_err(refused("set the hardware address"))?;
    }
    raw::set_header_size(&device, HEADER_BYTES).map_err(refused("set the header size"))?;
    // A TAP without an owner can be opened by any user of the host.
    raw::set_owner(&device, nix::unistd::geteuid().as_raw()).map_err(refused("set the owner"))?;
    raw::set_persistent(&device).map_err(refused("set the persistence"))?;
    Ok(device.into())
}
