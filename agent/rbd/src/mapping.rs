//! One image that the kernel's client has mapped.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use blixard_rbd_api::{Image, Problem};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use serde::{Deserialize, Serialize};

use crate::ceph::Ceph;
use crate::claims::is_address;
use crate::failures::MS_MODE;

/// The folder of the kernel's client in sysfs.
pub const BUS: &str = "/sys/bus/rbd";

/// A mapped image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapping {
    /// The volume.
    pub volume: Image,
    /// Name of the image: that of the volume, or of a temporary copy.
    pub name: String,
    /// The device.
    pub device: PathBuf,
    /// Address of its client, which no other device shares.
    pub address: String,
    /// Set if it was mapped while another host had the image: that host's claim, under which its client is
    /// recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined: Option<u64>,
    /// The other host has not been fenced yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
}

/// How a device is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// For a guest that writes.
    Write,
    /// For a guest that reads.
    Read,
    /// Through the page cache, for programs that do not align their reads.
    Copy,
}

impl Mapping {
    /// Maps an image with a client of its own, so that it can be blocklisted alone. `more` has further
    /// options, each after a comma.
    pub fn new(ceph: Ceph<'_>, volume: &Image, name: &str, more: &str) -> Result<Self, Problem> {
        let map = |mode| {
            let options = format!("noudev,noshare{more}{mode}");
            ceph.rbd("map the image", &["device", "map", &ceph.spec(name), "-o", &options])
        };
        let mapped = match map("") {
            // The monitors speak only version 2 of the protocol, which needs this option and Linux 5.11.
            Err(problem) if problem.message.contains(MS_MODE) => map(",ms_mode=prefer-crc"),
            mapped => mapped,
        };
        let device = PathBuf::from(mapped?.trim());
        let failed =
            |error| Problem::failed(format!("cannot read the address of {}: {error}", device.display()));
        let address = address_of(&device).map_err(failed)?;
        Ok(Self { volume: volume.clone(), name: name.into(), device, address, joined: None, standby: false })
    }

    /// Whether this is a copy that is deleted when it is unmapped.
    pub fn is_temporary(&self) -> bool {
        self.name != self.volume.name()
    }

    /// Whether the device still is this mapping. The kernel uses its numbers again.
    pub fn exists(&self) -> bool {
        address_of(&self.device).is_ok_and(|address| address == self.address)
    }

    /// Opens the device. The descriptor has a lock that lasts until its last copy is closed, in any process.
    pub fn open(&self, access: Access) -> io::Result<File> {
        let flags = if access == Access::Copy { 0 } else { libc::O_DIRECT };
        let mut options = OpenOptions::new();
        let file =
            options.read(true).write(access == Access::Write).custom_flags(flags).open(&self.device)?;
        // After the opening, because an open device cannot be unmapped.
        if !self.exists() {
            return Err(io::ErrorKind::NotFound.into());
        }
        fcntl(&file, FcntlArg::F_OFD_SETLK(&whole(libc::F_RDLCK)?))?;
        Ok(file)
    }

    /// Whether a descriptor from [`Self::open`] is still open.
    pub fn is_open(&self) -> bool {
        let is_locked = |file: File| {
            let mut lock = whole(libc::F_WRLCK)?;
            fcntl(&file, FcntlArg::F_OFD_GETLK(&mut lock))?;
            Ok(i32::from(lock.l_type) != libc::F_UNLCK)
        };
        self.exists() && File::open(&self.device).and_then(is_locked).unwrap_or(false)
    }

    /// Has the kernel read the size and the snapshots of the image again. Ceph notifies it, but does not fail
    /// if that is lost.
    pub fn refresh(&self) -> Result<(), Problem> {
        let written = fs::write(attribute(&self.device, "refresh"), "1");
        written.map_err(|error| Problem::failed(format!("cannot refresh {}: {error}", self.device.display())))
    }
}

/// Unmaps a device. The kernel refuses that while it is open.
pub fn unmap(ceph: Ceph<'_>, device: &Path) -> Result<(), Problem> {
    ceph.rbd("unmap the image", &["device", "unmap", &device.to_string_lossy(), "-o", "noudev"]).map(drop)
}

fn whole(kind: i32) -> io::Result<libc::flock> {
    let l_type = kind.try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
    Ok(libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 })
}

fn attribute(device: &Path, name: &str) -> PathBuf {
    let path = device.to_string_lossy();
    let number = path.rsplit(|it: char| !it.is_ascii_digit()).next().unwrap_or_default();
    Path::new(BUS).join("devices").join(number).join(name)
}

fn address_of(device: &Path) -> io::Result<String> {
    let address = fs::read_to_string(attribute(device, "client_addr"))?.trim().to_owned();
    if is_address(&address) {
        Ok(address)
    } else {
        Err(io::Error::other(format!("{address:?} is not valid")))
    }
}
