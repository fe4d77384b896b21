//! Snapshots and forks of VMs whose devices and processors are all at work. No device is reset, and nothing
//! is lost except for the vsock streams, whose other ends stay with the old VM.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use blixard_vmm::DeviceKind;
use blixard_vmm_api::rate::{Bucket, RateLimit};
use blixard_vmm_api::snapshot::SnapshotKind;

use crate::driver::{Buffer, Device};
use crate::every::{ALONE, Backings, Driver};
use crate::huge::{has_huge_pages, maps};
use crate::network::{Nic, Wire};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::{Snapshot, fork, kill};
use crate::streams::{DATA, Door, RESET, Streams, hears, is_over};
use crate::vm::possible;

/// Number of additional processors, which count.
const OTHERS: u32 = 2;
/// Unused places in guest memory, each on its own page.
const NOTE: u32 = 0x60_0000;
const CHANGES: u32 = 0x61_0000;
const EMPTIES: u32 = 0x62_0000;
/// A port of the guest.
const PORT: u32 = 1024;

/// What the test knows of a guest at one moment. It holds for each VM that continues from there.
#[derive(Clone)]
struct Known {
    drivers: Vec<Driver>,
    nic: Option<Nic>,
    streams: Streams,
    /// The other port of the stream that is open.
    other: u32,
    note: &'static str,
    counts: Vec<u32>,
    /// Number of interrupts of the first driver.
    interrupts: u32,
}

/// The host's side of a VM.
struct Host<'a> {
    backings: &'a Backings,
    wire: Option<&'a Wire>,
}

impl Host<'_> {
    fn start(&self, mut parts: Parts) -> (Puppet, Door) {
        parts.config.vcpus = OTHERS as u8 + 1;
        parts.config.memory.track_writes = !parts.config.memory.transparent_huge_pages;
        parts.add_all_alone(self.backings);
        self.wire.iter().for_each(|wire| parts.add_nic(&wire.tap));
        let door = parts.add_streams();
        (parts.start(), door)
    }
}

impl Known {
    /// Starts all devices and processors and opens a stream.
    fn begin(guest: &Puppet, door: &Door, host: &Host) -> (Self, UnixStream) {
        guest.start_processors();
        let mut client = door.ask(PORT);
        let mut streams = Streams::start(guest);
        let known = Self {
            drivers: ALONE.map(|kind| Driver::start(guest, kind, Device::find(guest, kind))).into(),
            nic: host.wire.map(|_| Nic::start(guest)),
            other: streams.accept(guest, PORT, &mut client),
            streams,
            note: "",
            counts: vec![],
            interrupts: 0,
        };
        (known, client)
    }

    /// Uses all devices and leaves a note in memory.
    fn work(&mut self, guest: &Puppet, host: &Host, note: &'static str) {
        self.drivers.iter_mut().for_each(|driver| driver.is_served(guest));
        if let (Some(nic), Some(wire)) = (&mut self.nic, host.wire) {
            nic.send(guest, note);
            wire.expect(note);
            wire.send(note);
            nic.expect(guest, note);
        }
        self.note = note;
        guest.write(NOTE, note.as_bytes());
        self.counts = guest.wait_for_processors(OTHERS, &self.counts);
        self.interrupts = guest.interrupts(self.drivers[0].queue().interrupt());
    }

    /// Checks that the open stream passes bytes.
    fn talk(&mut self, guest: &Puppet, client: &mut UnixStream) {
        client.write_all(b"still there?").unwrap();
        self.streams.expect(guest, PORT, DATA, 0, "still there?");
        self.streams.send(guest, (PORT, self.other), DATA, 0, "yes");
        hears(client, "yes");
    }

    /// Continues a VM from the moment of this state, and checks it.
    fn goes_on(mut self, files: &[OwnedFd], host: &Host) {
        let (guest, door) = host.start(Parts::going_on(files));
        assert_eq!(guest.read(NOTE, self.note.len()), self.note.as_bytes());
        self.counts = guest.wait_for_processors(OTHERS, &self.counts);
        // A pending interrupt could have been lost in the snapshot, so a restored device raises one for its
        // driver.
        guest.wait_for_interrupt(self.drivers[0].queue().interrupt(), self.interrupts);
        // The guest is notified that its streams are gone, and the device no longer knows them.
        assert_eq!(self.streams.events.take(&guest), 4);
        self.streams.send(&guest, (PORT, self.other), DATA, 0, "still there?");
        assert_eq!(self.streams.expect(&guest, PORT, RESET, 0, ""), self.other);
        let mut client = door.ask(PORT);
        self.other = self.streams.accept(&guest, PORT, &mut client);
        self.talk(&guest, &mut client);
        self.work(&guest, host, "after it went on");
        kill(guest.0);
    }
}

#[test]
fn busy_devices_and_vcpus_continue_from_each_of_two_snapshots() {
    if !possible() {
        return;
    }
    let (backings, wire) = (Backings::new(), Wire::new());
    let host = Host { backings: &backings, wire: wire.as_ref() };
    let (guest, door) = host.start(Parts::new());
    let (mut known, mut client) = Known::begin(&guest, &door, &host);
    known.work(&guest, &host, "before the first");
    let (full, _) = Snapshot::take(&guest.0.control(), SnapshotKind::Full);
    let at_first = known.clone();
    known.talk(&guest, &mut client);
    known.work(&guest, &host, "before the second");
    let (second, _) = Snapshot::take(&guest.0.control(), SnapshotKind::Full);
    kill(guest.0);
    is_over(&mut client);
    at_first.goes_on(&full.open(), &host);
    known.goes_on(&second.open(), &host);
}

#[test]
fn busy_devices_and_vcpus_continue_from_a_precopied_snapshot() {
    if !possible() {
        return;
    }
    let (backings, wire) = (Backings::new(), Wire::new());
    let host = Host { backings: &backings, wire: wire.as_ref() };
    let (guest, door) = host.start(Parts::new());
    let (mut known, mut client) = Known::begin(&guest, &door, &host);
    // Two pages that change after they were copied ahead: one gets other bytes, one becomes empty.
    guest.write(CHANGES, b"early");
    guest.write(EMPTIES, b"early");
    let (snapshot, _) = Snapshot::take_with_pre_copy(&guest.0.control(), || {
        known.work(&guest, &host, "while it was copied");
        known.talk(&guest, &mut client);
        guest.write(CHANGES, b"later");
        guest.write(EMPTIES, &[0; 5]);
    });
    assert_eq!(guest.read(EMPTIES, 5), [0; 5]);
    kill(guest.0);
    let again = host.start(Parts::going_on(&snapshot.open())).0;
    assert_eq!((again.read(CHANGES, 5), again.read(EMPTIES, 5)), (b"later".to_vec(), vec![0; 5]));
    kill(again.0);
    known.goes_on(&snapshot.open(), &host);
}

#[test]
fn busy_devices_and_vcpus_continue_while_their_memory_moves_into_huge_pages() {
    if !possible() || !has_huge_pages() {
        return;
    }
    let (backings, wire) = (Backings::new(), Wire::new());
    let host = Host { backings: &backings, wire: wire.as_ref() };
    let (guest, door) = host.start(Parts::new());
    let (mut known, _client) = Known::begin(&guest, &door, &host);
    known.work(&guest, &host, "before it was saved");
    let (snapshot, _) = Snapshot::take(&guest.0.control(), SnapshotKind::Full);
    kill(guest.0);
    let mut parts = Parts::going_on(&snapshot.open());
    parts.config.restore.as_mut().unwrap().same_vm = true;
    parts.config.memory.transparent_huge_pages = true;
    let (guest, _door) = host.start(parts);
    while maps(&guest.0, &snapshot) {
        known.work(&guest, &host, "while it was moved");
    }
    known.work(&guest, &host, "after it was moved");
    guest.power_off();
}

#[test]
fn busy_devices_and_vcpus_continue_in_a_fork_and_its_parent() {
    for ahead in [false, true] {
        if !possible() {
            return;
        }
        let (backings, wires) = (Backings::new(), [Wire::new(), Wire::new()]);
        let [host, other_host] =
            wires.each_ref().map(|wire| Host { backings: &backings, wire: wire.as_ref() });
        let (guest, door) = host.start(Parts::new());
        let (mut known, mut client) = Known::begin(&guest, &door, &host);
        known.work(&guest, &host, "before the fork");
        let files = if ahead {
            let between = || known.work(&guest, &host, "while it was copied");
            Snapshot::take_with_pre_copy(&guest.0.control(), between).0.open()
        } else {
            fork(&guest.0.control())
        };
        known.clone().goes_on(&files, &other_host);
        // The parent still has its streams.
        known.talk(&guest, &mut client);
        known.work(&guest, &host, "after the fork");
        guest.power_off();
    }
}

#[test]
fn a_request_that_waits_during_the_snapshot_is_answered_after_the_restore() {
    if !possible() {
        return;
    }
    let mut parts = Parts::new();
    parts.config.rng = true;
    let hourly = Bucket { size: 16, burst: 0, refill_ms: 3_600_000 };
    parts.config.rng_limit = RateLimit { bytes: Some(hourly), operations: None };
    let guest = parts.start();
    let device = Device::find(&guest, DeviceKind::Rng);
    let [mut queue] = device.start(&guest);
    for page in [0, 1] {
        queue.offer(&guest, &[Buffer::Writable(device.page(page), 16)]);
    }
    assert_eq!(queue.take(&guest), 16);
    let (snapshot, _) = Snapshot::take(&guest.0.control(), SnapshotKind::Full);
    assert_eq!(guest.read(device.page(1), 16), [0; 16]);
    kill(guest.0);
    // Restore it without a limit.
    let mut parts = Parts::going_on(&snapshot.open());
    parts.config.rng = true;
    let guest = parts.start();
    assert_eq!(queue.take(&guest), 16);
    assert_ne!(guest.read(device.page(1), 16), [0; 16]);
    guest.power_off();
}
