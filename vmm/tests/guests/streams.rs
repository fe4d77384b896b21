//! Vsock streams between programs on the host and a guest.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};

use blixard_vmm::DeviceKind;
use blixard_vmm_api::config::VsockConfig;
use tempfile::TempDir;

use crate::driver::{Buffer, Device, Queue};
use crate::puppet::{Parts, Puppet};
use crate::vm::possible;

/// Operations of packets (virtio 1.3 section 5.10.6).
pub const REQUEST: u16 = 1;
pub const RESPONSE: u16 = 2;
pub const RESET: u16 = 3;
const SHUTDOWN: u16 = 4;
pub const DATA: u16 = 5;
pub const CREDIT_UPDATE: u16 = 6;
/// Flags of a shutdown: the sender no longer receives, or no longer sends.
const RECEIVES: u32 = 1;
const SENDS: u32 = 2;

const CID: u32 = 42;
const HEADER: u32 = 44;

/// The socket on which programs of the host ask for streams.
pub struct Door(TempDir);

impl Door {
    /// Asks for a stream to this port of the guest.
    pub fn ask(&self, port: u32) -> UnixStream {
        let mut client = UnixStream::connect(self.0.path().join("door")).unwrap();
        client.write_all(format!("CONNECT {port}\n").as_bytes()).unwrap();
        client
    }
}

impl Parts {
    pub fn add_streams(&mut self) -> Door {
        let door = Door(tempfile::tempdir().unwrap());
        let listener = self.give("streams", UnixListener::bind(door.0.path().join("door")).unwrap());
        self.config.vsock = Some(VsockConfig { cid: CID, listener, hook: None, output: None });
        door
    }
}

/// Reads exactly this text.
#[track_caller]
pub fn hears(client: &mut UnixStream, text: &str) {
    let mut got = vec![0; text.len()];
    client.read_exact(&mut got).unwrap();
    assert_eq!(String::from_utf8_lossy(&got), text);
}

#[track_caller]
pub fn is_over(client: &mut UnixStream) {
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
}

/// The driver of the vsock device.
#[derive(Clone)]
pub struct Streams {
    pub device: Device,
    receiving: Queue,
    pub sending: Queue,
    pub events: Queue,
}

impl Streams {
    pub fn start(guest: &Puppet) -> Self {
        Self::on(guest, Device::find(guest, DeviceKind::Vsock))
    }

    pub fn on(guest: &Puppet, device: Device) -> Self {
        let [mut receiving, sending, mut events] = device.start(guest);
        receiving.offer(guest, &[Buffer::Writable(device.page(0), 4096)]);
        events.offer(guest, &[Buffer::Writable(device.page(2), 4)]);
        Self { device, receiving, sending, events }
    }

    /// The driver of a VM that continues from a snapshot.
    pub fn as_it_is(guest: &Puppet) -> Self {
        let device = Device::of(guest, DeviceKind::Vsock);
        let [receiving, sending, events] = device.queues(guest);
        Self { device, receiving, sending, events }
    }

    /// Sends a packet from one port to another one.
    pub fn send(&mut self, guest: &Puppet, ports: (u32, u32), operation: u16, flags: u32, text: &str) {
        let kind = u32::from(operation) << 16 | 1;
        let room = 1 << 16;
        let header = [CID, 0, 2, 0, ports.0, ports.1, text.len() as u32, kind, flags, room, 0];
        let at = self.device.page(1);
        guest.write(at, &[&header.map(u32::to_le_bytes).concat(), text.as_bytes()].concat());
        self.sending.offer(guest, &[Buffer::Readable(at, HEADER + text.len() as u32)]);
        assert_eq!(self.sending.take(guest), 0);
    }

    /// Waits for a packet with this operation, flags and text to this port. Returns the port that it is from.
    #[track_caller]
    pub fn expect(&mut self, guest: &Puppet, port: u32, operation: u16, flags: u32, text: &str) -> u32 {
        let length = self.receiving.take(guest);
        let packet = guest.read(self.device.page(0), length as usize);
        let (header, content) = packet.split_at(HEADER as usize);
        let header: Vec<u32> = header.chunks(4).map(|n| u32::from_le_bytes(n.try_into().unwrap())).collect();
        assert_eq!(header[..4], [2, 0, CID, 0]);
        let kind = u32::from(operation) << 16 | 1;
        assert_eq!(header[5..9], [port, text.len() as u32, kind, flags]);
        assert_eq!(content, text.as_bytes());
        self.receiving.offer(guest, &[Buffer::Writable(self.device.page(0), 4096)]);
        header[4]
    }

    /// Accepts a stream that `client` has requested to this port. Returns the port of the other side.
    pub fn accept(&mut self, guest: &Puppet, port: u32, client: &mut UnixStream) -> u32 {
        let other = self.expect(guest, port, REQUEST, 0, "");
        self.send(guest, (port, other), RESPONSE, 0, "");
        hears(client, &format!("OK {other}\n"));
        other
    }

    /// Connects to a port of the host without a listener, and checks that this is refused.
    pub fn is_refused(&mut self, guest: &Puppet) {
        self.send(guest, (5000, 77), REQUEST, 0, "");
        assert_eq!(self.expect(guest, 5000, RESET, 0, ""), 77);
    }
}

#[test]
fn a_host_program_can_exchange_data_with_a_guest_port_until_both_sides_close() {
    if possible() {
        let mut parts = Parts::new();
        let door = parts.add_streams();
        let guest = parts.start();
        let mut streams = Streams::start(&guest);
        let mut client = door.ask(1024);
        let other = streams.accept(&guest, 1024, &mut client);
        let ports = (1024, other);
        client.write_all(b"question").unwrap();
        streams.expect(&guest, 1024, DATA, 0, "question");
        streams.send(&guest, ports, DATA, 0, "answer");
        hears(&mut client, "answer");
        // The program has sent everything, the guest has not.
        client.shutdown(Shutdown::Write).unwrap();
        streams.expect(&guest, 1024, SHUTDOWN, SENDS, "");
        streams.send(&guest, ports, DATA, 0, "last words");
        streams.send(&guest, ports, SHUTDOWN, SENDS | RECEIVES, "");
        hears(&mut client, "last words");
        is_over(&mut client);
        streams.expect(&guest, 1024, RESET, 0, "");
        guest.power_off();
    }
}

#[test]
fn connections_to_closed_ports_are_refused_in_both_directions() {
    if possible() {
        let mut parts = Parts::new();
        let door = parts.add_streams();
        let guest = parts.start();
        let mut streams = Streams::start(&guest);
        streams.is_refused(&guest);
        let mut client = door.ask(1024);
        let other = streams.expect(&guest, 1024, REQUEST, 0, "");
        streams.send(&guest, (1024, other), RESET, 0, "");
        is_over(&mut client);
        guest.power_off();
    }
}
