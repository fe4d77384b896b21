//! Live migration and suspension of whole VMs: a guest continues without loss or repetition.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use blixard_vmm::DeviceKind;
use blixard_vmm::layout::GENERATION;
use blixard_vmm_api::config::BalloonConfig;
use blixard_vmm_api::control::{self, Phase, Reply};
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::{LINK_PORT, LinkRecord, OUTPUT_PORT};
use blixard_vmm_api::migration::{Answer, Incoming, Request, Stage};
use blixard_vmm_api::output::OutputReader;
use blixard_vmm_api::snapshot::{DISK_PIECE, SnapshotKind};

use crate::code;
use crate::disk::{self, READ, WRITE};
use crate::driver::{Buffer, Device};
use crate::every::Driver;
use crate::moving::{self, Move, is_refused, stage};
use crate::network::{Nic, Wire, vhost};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::{Snapshot, hundred, kill, letters, next};
use crate::streams::{CREDIT_UPDATE, DATA, REQUEST, RESET, RESPONSE, Streams};
use crate::vm::{Vm, possible};

/// Unused places in guest memory, each on its own page. The balloon's driver gives up the last one.
const CHANGES: u32 = 0x61_0000;
const EMPTIES: u32 = 0x62_0000;
const RELEASED: u32 = 0x70_0000;

impl Parts {
    /// The parts of a VM that is received from `stream`.
    fn receiving(stream: OwnedFd) -> Self {
        let mut parts = Self::new();
        parts.config.kernel = String::new();
        parts.given.retain(|(name, _)| name != "kernel");
        parts.config.incoming = Some(Incoming { id: moving::id(), stream: parts.give("stream", stream) });
        parts
    }

    /// The parts of a VM that continues after a suspension. It is paused at first.
    fn waking(snapshot: &Snapshot) -> Self {
        let mut parts = Self::going_on(&snapshot.open());
        let restore = parts.config.restore.as_mut().unwrap();
        (restore.same_vm, restore.paused) = (true, true);
        parts
    }

    /// Starts a VM that fits those of [`letters`].
    fn start_for_letters(mut self) -> Vm {
        self.config.memory_mib = 128;
        self.start().0
    }
}

fn resume(vm: &Vm) {
    assert_eq!(vm.control().ask(&control::Request::Resume), Reply::Done);
    assert_eq!(stage(&vm.control()), None);
}

/// Moves a VM that prints letters, the first of which was `first`. Returns the new VM and its first letter.
fn move_letters(vm: Vm, first: Option<u8>) -> (Vm, u8) {
    let (mut moving, stream) = Move::begin(vm.control());
    let target = Parts::receiving(stream).start_for_letters();
    assert_eq!(moving.answer(), Answer::Accepted);
    assert!(moving.round() >= 64 * 4096);
    moving.round();
    moving.finish();
    assert_eq!((stage(&target.control()), target.control().printed()), (Some(Stage::Received), 0));
    let behind = next(&kill(vm).output, first);
    resume(&target);
    hundred(&target);
    (target, behind)
}

#[test]
fn a_guest_that_checks_its_memory_moves_twice_from_each_kind_of_memory() {
    if possible() {
        for more in ["--thp", "--merge", "--fork-ready", "--track-writes"] {
            let vm = letters(&[more]);
            let (vm, behind) = move_letters(vm, None);
            let (vm, behind) = move_letters(vm, Some(behind));
            next(&kill(vm).output, Some(behind));
        }
    }
}

#[test]
fn a_suspended_vm_continues_and_can_be_suspended_again_and_moved() {
    if possible() {
        let (mut vm, mut behind) = (letters(&[]), None);
        for _ in 0..2 {
            assert_eq!(vm.control().ask(&control::Request::Pause), Reply::Done);
            let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
            behind = Some(next(&kill(vm).output, behind));
            vm = Parts::waking(&snapshot).start_for_letters();
            resume(&vm);
            hundred(&vm);
        }
        let (vm, behind) = move_letters(vm, behind);
        next(&kill(vm).output, Some(behind));
    }
}

#[test]
fn a_sealed_vm_continues_only_when_its_migration_is_cancelled() {
    if possible() {
        let vm = letters(&[]);
        let (mut moving, stream) = Move::begin(vm.control());
        let target = Parts::receiving(stream).start_for_letters();
        assert_eq!(moving.answer(), Answer::Accepted);
        is_refused(&moving.source, &control::Request::PreCopy, "being migrated");
        moving.finish();
        is_refused(&moving.source, &control::Request::Resume, "may already run");
        assert_eq!(moving.source.status().phase, Phase::Paused);
        kill(target);
        moving.cancel();
        let printed = moving.source.printed();
        while moving.source.printed() < printed + 100 {}
        let (vm, behind) = move_letters(vm, None);
        next(&kill(vm).output, Some(behind));
    }
}

#[test]
fn a_target_with_other_devices_refuses_before_memory_is_sent() {
    if possible() {
        let vm = letters(&["--rng"]);
        let (mut moving, stream) = Move::begin(vm.control());
        let target = Parts::receiving(stream).start_for_letters();
        assert!(moving.refusal("device rng is not configured"));
        assert_eq!(target.end().code, Some(2));
        assert!(moving.ask(Request::Status).failure.is_some());
        moving.cancel();
        next(&kill(vm).output, None);
    }
}

#[test]
fn a_throttle_slows_the_guest_down_until_the_migration_ends() {
    if possible() {
        let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control"]);
        hundred(&vm);
        let (moving, _stream) = Move::begin(vm.control());
        let speed = || {
            let before = moving.source.printed();
            std::thread::sleep(Duration::from_secs(2));
            moving.source.printed() - before
        };
        moving.ask(Request::Throttle { percent: 99 });
        let throttled = speed();
        assert_eq!(moving.source.status().phase, Phase::Running);
        moving.cancel();
        let free = speed();
        assert!(free > 4 * throttled, "{throttled} letters with the throttle, {free} without");
        next(&kill(vm).output, None);
    }
}

/// Copies the pieces of a disk that were written, as a node does. Returns their runs.
fn copy_written(moving: &Move, [from, to]: &[File; 2]) -> Vec<(u32, u32)> {
    let request = control::Request::Migrate(Request::Written { disk: "disk0".into() });
    let Reply::Written { runs } = moving.source.ask(&request) else { panic!("no written pieces") };
    for (first, count) in &runs {
        let (at, mut bytes) =
            (u64::from(*first) * DISK_PIECE, vec![0; *count as usize * DISK_PIECE as usize]);
        from.read_exact_at(&mut bytes, at).unwrap();
        to.write_all_at(&bytes, at).unwrap();
    }
    runs
}

#[test]
fn a_guest_that_writes_memory_and_disk_on_three_vcpus_moves_with_equal_checksum() {
    if !possible() {
        return;
    }
    let disks = [0, 1].map(|_| tempfile::tempfile().unwrap());
    let start = |mut parts: Parts, disk: &File| {
        disk.set_len(1 << 20).unwrap();
        parts.add_disk(disk);
        (parts.config.vcpus, parts.config.balloon) = (3, Some(BalloonConfig::default()));
        parts.start()
    };
    let guest = start(Parts::new(), &disks[0]);
    guest.start_processors();
    let device = Device::find(&guest, DeviceKind::Block);
    let [mut queue] = device.start(&guest);
    let mut balloon = Driver::start(&guest, DeviceKind::Balloon, Device::find(&guest, DeviceKind::Balloon));
    [CHANGES, EMPTIES, RELEASED].iter().for_each(|place| guest.write(*place, b"early"));
    let generation = guest.read(GENERATION.start as u32, 16);
    let (mut moving, stream) = Move::begin(guest.0.control());
    let target = start(Parts::receiving(stream), &disks[1]);
    assert_eq!(moving.answer(), Answer::Accepted);
    let mut write = |piece: u32, text: &[u8]| {
        guest.write(device.page(3), text);
        let data = Some(Buffer::Readable(device.page(3), 512));
        assert_eq!(disk::ask(&guest, &mut queue, &[(WRITE, piece * 128, data)]), [0]);
    };
    moving.round();
    write(1, b"one!");
    assert_eq!(copy_written(&moving, &disks), [(1, 1)]);
    assert!(!moving.ask(Request::Status).has_sent_all_writes, "a guest that runs may still write");
    guest.write(CHANGES, b"later");
    guest.write(EMPTIES, &[0; 5]);
    balloon.is_served(&guest);
    assert!(moving.round() < 1 << 20, "only written pages are sent again");
    write(3, b"two!");
    let counts = guest.wait_for_processors(2, &[]);
    moving.finish();
    assert!(!moving.ask(Request::Status).has_sent_all_writes);
    assert_eq!(copy_written(&moving, &disks), [(3, 1)]);
    assert!(moving.ask(Request::Status).has_sent_all_writes);
    kill(guest.0);

    resume(&target.0);
    target.wait_for_processors(2, &target.wait_for_processors(2, &counts));
    let places = [CHANGES, EMPTIES, RELEASED].map(|place| target.read(place, 5));
    assert_eq!(places, [*b"later", [0; 5], [0; 5]]);
    assert_eq!(target.read(GENERATION.start as u32, 16), generation);
    for (piece, text) in [(1, b"one!"), (3, b"two!")] {
        let data = Some(Buffer::Writable(device.page(4), 512));
        assert_eq!(disk::ask(&target, &mut queue, &[(READ, piece * 128, data)]), [0]);
        assert_eq!(target.read(device.page(4), 4), text);
    }
    target.power_off();
}

#[test]
fn frames_arrive_that_the_source_has_received_or_that_wait_in_the_tap_of_the_target() {
    for by_kernel in [false, true] {
        if !possible() || (by_kernel && vhost().is_none()) {
            return;
        }
        let [Some(old), Some(new)] = [Wire::new(), Wire::new()] else { return };
        let start = |mut parts: Parts, wire: &Wire| {
            match by_kernel {
                true => parts.add_nic_of_kernel(&wire.tap, vhost().unwrap()),
                false => parts.add_nic(&wire.tap),
            }
            parts.start()
        };
        let guest = start(Parts::new(), &old);
        let mut nic = Nic::start(&guest);
        nic.send(&guest, "before");
        old.expect("before");
        let (mut moving, stream) = Move::begin(guest.0.control());
        let target = start(Parts::receiving(stream), &new);
        assert_eq!(moving.answer(), Answer::Accepted);
        moving.round();
        let interrupts = guest.interrupts(nic.receiving.interrupt());
        // Only the device touches the buffer and the used ring.
        old.send("unseen");
        guest.wait_for_interrupt(nic.receiving.interrupt(), interrupts);
        moving.round();
        new.send("waiting");
        moving.finish();
        kill(guest.0);
        resume(&target.0);
        nic.expect(&target, "unseen");
        nic.expect(&target, "waiting");
        nic.send(&target, "after");
        new.expect("after");
        target.power_off();
    }
}

/// Sends bytes of init to a port of the VMM, from the reserved port that is 100 below it.
fn tell(streams: &mut Streams, guest: &Puppet, port: u32, bytes: &[u8]) {
    streams.send(guest, (port - 100, port), DATA, 0, std::str::from_utf8(bytes).unwrap());
}

#[test]
fn the_link_and_the_output_of_init_continue_and_other_streams_end() {
    if !possible() {
        return;
    }
    let output = tempfile::tempfile().unwrap();
    let start = |mut parts: Parts| {
        let door = parts.add_streams();
        let name = parts.give("output", output.try_clone().unwrap());
        parts.config.vsock.as_mut().unwrap().output = Some(name);
        (parts.start(), door)
    };
    let (guest, door) = start(Parts::new());
    let (mut streams, mut client) = (Streams::start(&guest), door.ask(9));
    let other = streams.accept(&guest, 9, &mut client);
    for port in [LINK_PORT, OUTPUT_PORT] {
        streams.send(&guest, (port - 100, port), REQUEST, 0, "");
        streams.expect(&guest, port - 100, RESPONSE, 0, "");
    }
    let (mut moving, stream) = Move::begin(guest.0.control());
    let (target, _door) = start(Parts::receiving(stream));
    assert_eq!(moving.answer(), Answer::Accepted);
    // With version 0 of the link the guest is not told the time, which would differ in each run.
    let mut ready = LinkRecord::Ready.encode();
    ready[1] = 0;
    tell(&mut streams, &guest, LINK_PORT, &ready);
    let frame = Frame::Stdout(b"before, after".to_vec()).encode(|_| None).unwrap();
    let (before, after) = frame.split_at(frame.len() - 5);
    tell(&mut streams, &guest, OUTPUT_PORT, before);
    moving.finish();
    kill(guest.0);

    assert!(target.0.control().status().guest_ready);
    resume(&target.0);
    assert_eq!(streams.expect(&target, 9, RESET, 0, ""), other);
    [LINK_PORT, OUTPUT_PORT]
        .iter()
        .for_each(|port| _ = streams.expect(&target, port - 100, CREDIT_UPDATE, 0, ""));
    tell(&mut streams, &target, OUTPUT_PORT, after);
    let records = OutputReader::default().next(|into, at| output.read_at(into, at)).unwrap();
    assert_eq!(records.into_iter().flat_map(|record| record.bytes).collect::<Vec<_>>(), b"before, after");
    assert_eq!(target.0.control().ask(&control::Request::Stop), Reply::Done);
    streams.expect(
        &target,
        LINK_PORT - 100,
        DATA,
        0,
        std::str::from_utf8(&LinkRecord::Stop.encode()).unwrap(),
    );
    target.power_off();
}

#[test]
fn the_front_end_moves_a_vm_and_ends_its_source() {
    if possible() {
        let vm = letters(&[]);
        let target = Vm::run_without_kernel(&["--incoming", "DIR/incoming", "--control", "DIR/control"]);
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_blixard-vmm"));
        command.arg("migrate").args([vm.path("control"), target.path("incoming")]).arg("--verify");
        let done = command.output().unwrap();
        assert!(
            done.status.success() && String::from_utf8_lossy(&done.stdout).contains("pause_us "),
            "{done:?}"
        );
        let behind = next(&vm.end().output, None);
        hundred(&target);
        next(&kill(target).output, Some(behind));
    }
}
