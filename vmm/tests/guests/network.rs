//! Frames between a guest and a program on the host, over a TAP in its own network namespace.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::thread;

use blixard_vmm::DeviceKind;
use blixard_vmm_api::config::{MacAddr, NicConfig};
use blixard_vmm_api::snapshot::SnapshotKind;

use crate::devices::count;
use crate::driver::{Buffer, Device, Queue};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::{Snapshot, kill, pre_copy};
use crate::vm::possible;

/// An Ethernet type for experiments (IEEE 802), so that no other program replies.
const TYPE: u16 = 0x88B5;
const GUEST: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];
const HOST: [u8; 6] = [0x52, 0x54, 0, 0, 0, 2];
/// Bytes in front of each frame (virtio 1.3 section 5.1.6).
const HEADER: u32 = 12;

fn frame(to: [u8; 6], from: [u8; 6], text: &str) -> Vec<u8> {
    // The shortest frame has 60 bytes.
    let mut frame = [&to[..], &from, &TYPE.to_be_bytes(), text.as_bytes()].concat();
    frame.resize(frame.len().max(60), 0);
    frame
}

/// Both ends of a wire: the TAP for the VM, a socket for the test.
pub struct Wire {
    pub tap: OwnedFd,
    socket: File,
}

impl Wire {
    /// Creates a wire in a new network namespace. Returns `None` if the test is left out.
    pub fn new() -> Option<Self> {
        // The namespace belongs to this thread. Later the descriptors keep it alive.
        let made = thread::spawn(|| {
            // SAFETY: no pointers are involved.
            answer(unsafe { libc::unshare(libc::CLONE_NEWNET) })?;
            // Otherwise the kernel would send neighbour discovery. This fails only without IPv6, and then
            // nothing is sent.
            let _ = std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
            Self::in_this_network()
        });
        made.join().unwrap().map_err(|error| blixard_needs::missing(&format!("a TAP: {error}"))).ok()
    }

    fn in_this_network() -> io::Result<Self> {
        let tap = File::options().read(true).write(true).open("/dev/net/tun")?;
        // SAFETY: zeroes are a valid structure of numbers.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        request.ifr_name[0] = b't'.cast_signed();
        request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as i16;
        // SAFETY: the pointer is to the structure that this call takes.
        answer(unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF as _, &raw const request) })?;
        let protocol = TYPE.to_be();
        // SAFETY: no pointers are involved.
        let socket = answer(unsafe {
            libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, protocol.into())
        })?;
        // SAFETY: the descriptor was just created and has no other owner.
        let socket = unsafe { File::from_raw_fd(socket) };
        request.ifr_ifru.ifru_flags = libc::IFF_UP as i16;
        // SAFETY: the pointer is to the structure that this call takes.
        answer(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &raw const request) })?;
        // SAFETY: the pointer is to the structure that this call fills.
        answer(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFINDEX as _, &raw mut request) })?;
        // SAFETY: zeroes are a valid structure of numbers.
        let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        (address.sll_family, address.sll_protocol) = (libc::AF_PACKET as u16, protocol);
        // SAFETY: the call filled this field.
        address.sll_ifindex = unsafe { request.ifr_ifru.ifru_ifindex };
        let size = size_of::<libc::sockaddr_ll>() as u32;
        // SAFETY: the pointer is to an address of that size.
        answer(unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size) })?;
        Ok(Self { tap: tap.into(), socket })
    }

    /// Sends to the guest.
    pub fn send(&self, text: &str) {
        (&self.socket).write_all(&frame(GUEST, HOST, text)).unwrap();
    }

    /// Waits for this text from the guest.
    #[track_caller]
    pub fn expect(&self, text: &str) {
        let mut got = [0; 2000];
        let count = (&self.socket).read(&mut got).unwrap();
        assert_eq!(got[..count], frame(HOST, GUEST, text));
    }
}

/// The result of a system call, or its error.
pub fn answer(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

impl Parts {
    /// Adds a network card at this end of a wire.
    pub fn add_nic(&mut self, tap: &OwnedFd) {
        let tap = self.give("tap", tap.try_clone().unwrap());
        self.config.nics.push(NicConfig {
            id: "nic0".into(),
            tap,
            more_taps: vec![],
            vhost: vec![],
            mac: MacAddr(GUEST),
            mtu: 1500,
            receive_limit: None,
            send_limit: None,
        });
    }

    /// The same, served by vhost-net in the kernel.
    pub fn add_nic_of_kernel(&mut self, tap: &OwnedFd, vhost: File) {
        self.add_nic(tap);
        let vhost = self.give("vhost", vhost);
        self.config.nics[0].vhost.push(vhost);
    }
}

/// Opens `/dev/vhost-net`. Returns `None` if the test is left out.
pub fn vhost() -> Option<File> {
    let opened = File::options().read(true).write(true).open("/dev/vhost-net");
    opened.map_err(|error| blixard_needs::missing(&format!("/dev/vhost-net: {error}"))).ok()
}

/// The driver of a network card, with one buffer for frames to the guest and one for frames from it.
#[derive(Clone)]
pub struct Nic {
    pub device: Device,
    pub receiving: Queue,
    pub sending: Queue,
}

impl Nic {
    pub fn start(guest: &Puppet) -> Self {
        Self::on(guest, Device::find(guest, DeviceKind::Net))
    }

    pub fn on(guest: &Puppet, device: Device) -> Self {
        let [mut receiving, sending] = device.start(guest);
        receiving.offer(guest, &[Buffer::Writable(device.page(0), 2048)]);
        Self { device, receiving, sending }
    }

    /// The driver of a VM that continues from a snapshot.
    pub fn as_it_is(guest: &Puppet) -> Self {
        let device = Device::of(guest, DeviceKind::Net);
        let [receiving, sending] = device.queues(guest);
        Self { device, receiving, sending }
    }

    #[track_caller]
    pub fn send(&mut self, guest: &Puppet, text: &str) {
        let (at, frame) = (self.device.page(1), frame(HOST, GUEST, text));
        guest.write(at, &[&[0; HEADER as usize], &frame[..]].concat());
        self.sending.offer(guest, &[Buffer::Readable(at, HEADER + frame.len() as u32)]);
        assert_eq!(self.sending.take(guest), 0);
    }

    /// Waits for this text from the host.
    #[track_caller]
    pub fn expect(&mut self, guest: &Puppet, text: &str) {
        let (at, frame) = (self.device.page(0), frame(GUEST, HOST, text));
        assert_eq!(self.receiving.take(guest), HEADER + frame.len() as u32);
        assert_eq!(guest.read(at + HEADER, frame.len()), frame);
        self.receiving.offer(guest, &[Buffer::Writable(at, 2048)]);
    }
}

#[test]
fn frames_in_both_directions_cause_an_interrupt_each() {
    if possible()
        && let Some(wire) = Wire::new()
    {
        let mut parts = Parts::new();
        parts.add_nic(&wire.tap);
        let guest = parts.start();
        let mut nic = Nic::start(&guest);
        let address = guest.read(nic.device.bar + 0x2000, 6);
        assert_eq!(address, GUEST);
        for (number, text) in ["first", "second"].into_iter().enumerate() {
            nic.send(&guest, text);
            wire.expect(text);
            guest.wait_for_interrupt(nic.sending.interrupt(), number as u32);
            wire.send(text);
            guest.wait_for_interrupt(nic.receiving.interrupt(), number as u32);
            nic.expect(&guest, text);
        }
        guest.power_off();
    }
}

#[test]
fn what_the_kernel_writes_for_a_card_is_included_in_snapshots() {
    for is_copied_ahead in [true, false] {
        if !possible() {
            return;
        }
        let (Some(wire), Some(first)) = (Wire::new(), vhost()) else { return };
        let mut parts = Parts::new();
        parts.add_nic_of_kernel(&wire.tap, first);
        let guest = parts.start();
        let mut nic = Nic::start(&guest);
        let both_ways = |guest: &Puppet, nic: &mut Nic, text: &str| {
            nic.send(guest, text);
            wire.expect(text);
            wire.send(text);
            nic.expect(guest, text);
        };
        both_ways(&guest, &mut nic, "before");
        let control = guest.0.control();
        assert_eq!(
            (count(&control, "net.nic0.kernel_served"), count(&control, "net.nic0.kernel_refusals")),
            (1, 0)
        );
        let snapshot = Snapshot::nothing();
        if is_copied_ahead {
            pre_copy(&control, &[snapshot.create("memory").as_raw_fd()], &mut || ());
        }
        let interrupts = guest.interrupts(nic.receiving.interrupt());
        // Only the kernel touches the buffer and the used ring.
        wire.send("unseen");
        guest.wait_for_interrupt(nic.receiving.interrupt(), interrupts);
        snapshot.fill(&control, SnapshotKind::Full);
        kill(guest.0);

        let mut parts = Parts::going_on(&snapshot.open());
        parts.add_nic_of_kernel(&wire.tap, vhost().unwrap());
        let guest = parts.start();
        nic.expect(&guest, "unseen");
        both_ways(&guest, &mut nic, "after");
        guest.power_off();
    }
}
