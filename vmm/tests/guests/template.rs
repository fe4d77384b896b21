//! VMs that start from a template.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::fd::AsRawFd;

use blixard_vmm::DeviceKind;
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::snapshot::SnapshotKind;

use crate::disk::{READ, ask};
use crate::driver::{Buffer, Device};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::Snapshot;
use crate::vm::possible;

/// Addresses in a huge page that the template has used, and in one that it has not.
pub const USED: u32 = 24 << 20;
const UNUSED: u32 = 28 << 20;
/// The first of 100 pages with content that no VM changes.
const READ_ONLY: u32 = 26 << 20;

fn disk(byte: u8) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&[byte; 512]).unwrap();
    file
}

pub fn template() -> Snapshot {
    template_of(Parts::new())
}

pub fn template_of(mut parts: Parts) -> Snapshot {
    parts.add_disk(&disk(0));
    let _door = parts.add_streams();
    let guest = parts.start();
    let [_queue] = Device::find(&guest, DeviceKind::Block).start(&guest);
    (0..100).for_each(|page| guest.write32(READ_ONLY + page * 4096, 6));
    guest.write32(USED, 7);
    assert_eq!(guest.read32(USED), 7);
    Snapshot::take(&guest.0.control(), SnapshotKind::Full).0
}

/// A VM of the template whose disk has another id, and is filled with `byte`.
pub fn warm(template: &Snapshot, byte: u8) -> Parts {
    let mut parts = Parts::going_on(&template.open());
    parts.add_disk(&disk(byte));
    parts.config.disks[0].id = "own".into();
    parts.add_streams();
    parts.config.guest = Some(serde_json::from_str(r#"{"hostname":"warm"}"#).unwrap());
    parts.config.restore.as_mut().unwrap().template = true;
    parts
}

pub fn first_byte_of_disk(guest: &Puppet) -> u8 {
    let device = Device::of(guest, DeviceKind::Block);
    let [mut queue] = device.queues(guest);
    assert_eq!(ask(guest, &mut queue, &[(READ, 0, Some(Buffer::Writable(device.page(3), 512)))]), [0]);
    guest.read(device.page(3), 4)[0]
}

#[test]
fn vms_of_one_template_have_disks_and_memory_of_their_own_and_can_be_copied() {
    if possible() {
        let template = template();
        let [one, two] = [1, 2].map(|byte| warm(&template, byte).start());
        assert_eq!([&one, &two].map(first_byte_of_disk), [1, 2]);
        one.write32(USED + 4096, 8);
        one.write32(UNUSED, 9);
        let memory = |guest: &Puppet| [USED, USED + 4096, UNUSED].map(|address| guest.read32(address));
        assert_eq!([&one, &two].map(memory), [[7, 8, 9], [7, 0, 0]]);

        let mut parts = Parts::going_on(&Snapshot::take(&one.0.control(), SnapshotKind::Full).0.open());
        parts.add_disk(&disk(1));
        parts.config.disks[0].id = "own".into();
        parts.add_streams();
        assert_eq!(memory(&parts.start()), [7, 8, 9]);
    }
}

/// The KiB of a template's memory file of which a VMM has its own copy.
fn copied_kib(guest: &Puppet, template: &Snapshot) -> u32 {
    let maps = std::fs::read_to_string(format!("/proc/{}/smaps", guest.0.process())).unwrap();
    let path = template.path("memory");
    let mappings = maps.split(&path).skip(1);
    let copied = mappings.map(|rest| rest.split("Anonymous:").nth(1).unwrap().split_whitespace().next());
    copied.map(|kib| kib.unwrap().parse::<u32>().unwrap()).sum()
}

/// The working set of a trial start that writes 100 pages and reads 100 others.
pub fn working_set(template: &Snapshot) -> File {
    let mut parts = warm(template, 1);
    parts.config.memory.track_writes = true;
    let trial = parts.start();
    (0..100).for_each(|page| trial.write32(USED + page * 4096, 8));
    assert_eq!(trial.read32(USED), 8);
    // Pages that are only read must stay shared.
    (0..100).for_each(|page| assert_eq!(trial.read32(READ_ONLY + page * 4096), 6));
    let set = tempfile::tempfile().unwrap();
    assert_eq!(trial.0.control().ask_with(&Request::WorkingSet, &[set.as_raw_fd()]).0, Reply::Done);
    set
}

#[test]
fn pages_that_a_trial_start_has_written_are_copied_ahead_with_the_content_of_the_template() {
    if possible() {
        let template = template();
        let mut parts = warm(&template, 1);
        let name = parts.give("working-set", working_set(&template));
        parts.config.restore.as_mut().unwrap().working_set = Some(name);
        let [with, without] = [parts, warm(&template, 1)].map(Parts::start);
        for guest in [&with, &without] {
            assert_eq!([USED, USED + 4096].map(|address| guest.read32(address)), [7, 0]);
        }
        let [with, without] = [&with, &without].map(|guest| copied_kib(guest, &template));
        assert!(
            (without + 400..without + 600).contains(&with),
            "{with} KiB with the set, {without} KiB without it"
        );
    }
}

#[test]
fn a_second_trial_adds_pages_that_are_written_without_a_change_but_not_those_that_are_read() {
    if possible() {
        let template = template();
        let start = |set: &File, is_trial| {
            let mut parts = warm(&template, 1);
            let name = parts.give("working-set", set.try_clone().unwrap());
            parts.config.restore.as_mut().unwrap().working_set = Some(name);
            parts.config.memory.track_writes = is_trial;
            parts.start()
        };
        let (first, second) = (working_set(&template), tempfile::tempfile().unwrap());
        let trial = start(&first, true);
        (0..30).for_each(|page| trial.write32(READ_ONLY + page * 4096, 6));
        // The first read also waits until the guest has made the writes.
        (0..100).for_each(|page| assert_eq!(trial.read32(READ_ONLY + page * 4096), 6));
        assert_eq!(trial.0.control().ask_with(&Request::WorkingSet, &[second.as_raw_fd()]).0, Reply::Done);
        let [before, after] = [first, second].map(|set| {
            let guest = start(&set, false);
            assert_eq!(guest.read32(READ_ONLY), 6);
            copied_kib(&guest, &template)
        });
        // The 30 written pages add 120 KiB. All 100 read pages would add 400.
        assert!((before + 100..before + 240).contains(&after), "{before} KiB, then {after} KiB");
    }
}

#[test]
fn the_exit_record_says_that_a_guest_never_got_its_assignment() {
    if possible() {
        let template = template();
        for fits in [true, false] {
            let (mut parts, mut file) = (warm(&template, 1), tempfile::tempfile().unwrap());
            parts.config.exit_record = Some(parts.give("record", file.try_clone().unwrap()));
            parts.config.rng = !fits;
            let guest = parts.start();
            let end = if fits { guest.fault() } else { guest.0.end() };
            assert_eq!(end.problems.contains("2 devices, 3 are configured"), !fits, "{end:?}");
            let mut text = String::new();
            file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
            assert!(serde_json::from_str::<ExitRecord>(&text).unwrap().unassigned, "{text}");
        }
    }
}
