//! Finds disks by serial number and nics by hardware address, and waits for those that the kernel has not
//! announced yet.

use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_vmm_api::config::MacAddr;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};

/// The kernel's announcements of devices (netlink(7), `NETLINK_KOBJECT_UEVENT`).
pub struct Announcements {
    socket: OwnedFd,
}

impl Announcements {
    /// Starts to listen. Later announcements wake [`Self::wait_for`].
    ///
    /// # Errors
    /// The kernel does not support this kind of socket.
    pub fn listen() -> nix::Result<Self> {
        let socket = socket(
            AddressFamily::Netlink,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
            SockProtocol::NetlinkKObjectUEvent,
        )?;
        // Group 1 receives the kernel's messages. With port id 0 the kernel chooses ours.
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 1))?;
        Ok(Self { socket })
    }

    /// Calls `probe` now and after each announcement until it finds something; `None` after `limit`.
    pub fn wait_for<T>(&self, limit: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
        let end = Instant::now() + limit;
        loop {
            if let Some(found) = probe() {
                return Some(found);
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return None;
            }
            let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
            // Probe again also after an interrupted wait or a lost announcement.
            let _woken = poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], timeout);
            let mut announcement = [0; 4096];
            while recv(self.socket.as_raw_fd(), &mut announcement, MsgFlags::empty()).is_ok() {}
        }
    }
}

/// Reads a short attribute file and trims white space; `None` if it cannot be read.
fn attribute(path: &Path) -> Option<String> {
    let mut bytes = vec![];
    std::fs::File::open(path).ok()?.take(256).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    Some(text.trim_matches(|c: char| c.is_whitespace() || c == '\0').to_owned())
}

/// The entries of a sysfs directory that have the attribute `file`, with its values.
fn entries(directory: &Path, file: &str) -> Vec<(String, String)> {
    let Ok(list) = std::fs::read_dir(directory) else { return vec![] };
    let mut found: Vec<_> = list
        .flatten()
        .filter_map(|e| Some((e.file_name().into_string().ok()?, attribute(&e.path().join(file))?)))
        .collect();
    found.sort();
    found
}

/// Finds disks by their serial numbers. It caches them, because reading one is a virtio request.
pub struct Disks<'a> {
    sys: &'a Path,
    announcements: &'a Announcements,
    /// Name and serial number of each disk that has one.
    known: Vec<(String, String)>,
}

impl<'a> Disks<'a> {
    /// Begins with an empty cache; `sys` is where sysfs is mounted.
    pub fn new(sys: &'a Path, announcements: &'a Announcements) -> Self {
        Self { sys, announcements, known: vec![] }
    }

    /// The device node of the disk with this serial number; `None` if it has not appeared after `limit`.
    pub fn find(&mut self, serial: &str, limit: Duration) -> Option<String> {
        let node = |known: &[(String, String)]| {
            known.iter().find(|(_, other)| other == serial).map(|(name, _)| format!("/dev/{name}"))
        };
        node(&self.known).or_else(|| {
            self.announcements.wait_for(limit, || {
                self.known = entries(&self.sys.join("block"), "serial");
                node(&self.known)
            })
        })
    }

    /// The serial numbers that the last search has seen, for an error message.
    pub fn serials(&self) -> Vec<String> {
        self.known.iter().map(|(_, serial)| serial.clone()).collect()
    }
}

/// Whether a disk supports discard, so that the host gets the space of deleted files back.
pub fn supports_discard(sys: &Path, disk: &Path) -> bool {
    let queue = disk.file_name().map(|name| sys.join("block").join(name).join("queue"));
    queue.and_then(|queue| attribute(&queue.join("discard_max_bytes"))).is_some_and(|bytes| bytes != "0")
}

/// The serial number of a disk.
pub fn serial(sys: &Path, disk: &Path) -> Option<String> {
    attribute(&sys.join("block").join(disk.file_name()?).join("serial"))
}

/// The size of a disk in bytes.
pub fn size(sys: &Path, disk: &Path) -> Option<u64> {
    let sectors = attribute(&sys.join("block").join(disk.file_name()?).join("size"))?;
    sectors.parse::<u64>().ok()?.checked_mul(512)
}

/// Whether a disk has this size in bytes.
pub fn any_has_size(sys: &Path, bytes: u64) -> bool {
    entries(&sys.join("block"), "size").iter().any(|(_, sectors)| sectors.parse() == Ok(bytes / 512))
}

/// The interface index of the nic with this hardware address.
pub fn nic(sys: &Path, mac: MacAddr) -> Option<i32> {
    let net = sys.join("class/net");
    let found = entries(&net, "address").into_iter().find(|(_, a)| a.parse() == Ok(mac))?;
    attribute(&net.join(found.0).join("ifindex"))?.parse().ok()
}

/// The interface index of the nic with this folder in sysfs.
pub fn interface_of(device: &Path) -> Option<i32> {
    entries(&device.join("net"), "ifindex").first()?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_found_by_its_serial_number_and_a_nic_by_its_address() {
        let sys = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = sys.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("block/vda/serial", "volume");
        write("block/vdb/serial", "root\0\0\n");
        write("block/loop0/size", "0");
        write("class/net/lo/address", "00:00:00:00:00:00\n");
        write("class/net/eth0/address", "52:54:00:12:34:56\n");
        write("class/net/eth0/ifindex", "2\n");
        let announcements = Announcements::listen().unwrap();
        let mut disks = Disks::new(sys.path(), &announcements);
        assert_eq!(disks.find("root", Duration::ZERO), Some("/dev/vdb".into()));
        assert_eq!(disks.find("late", Duration::ZERO), None);
        assert_eq!(disks.serials(), ["volume", "root"]);
        write("block/vdc/serial", "late");
        assert_eq!(disks.find("late", Duration::ZERO), Some("/dev/vdc".into()));
        write("block/vda/size", "131072\n");
        let sizes = ["/dev/vda", "/dev/vdb"].map(|disk| size(sys.path(), Path::new(disk)));
        assert_eq!(sizes, [Some(64 << 20), None]);
        write("block/vda/queue/discard_max_bytes", "0\n");
        write("block/vdb/queue/discard_max_bytes", "134217728\n");
        assert_eq!(
            ["vda", "vdb", "vdc"].map(|disk| supports_discard(sys.path(), Path::new(disk))),
            [false, true, false]
        );
        assert_eq!(nic(sys.path(), "52:54:00:12:34:56".parse().unwrap()), Some(2));
        assert_eq!(nic(sys.path(), "52:54:00:12:34:57".parse().unwrap()), None);
    }

    #[test]
    fn waiting_for_a_missing_device_times_out() {
        let announcements = Announcements::listen().unwrap();
        assert_eq!(announcements.wait_for(Duration::from_millis(20), || None::<()>), None);
    }
}
