//! Tests of the changed segments that a disk reports for backups.

use std::fs::File;
use std::os::unix::fs::FileExt;

use blixard_vmm_api::changes::{Changes, RUNS_MAX, SEGMENT_BYTES};
use blixard_vmm_api::rate::RateLimit;
use proptest::prelude::*;

use super::{
    DISCARD, Disk, ENGINES, F_DISCARD, F_FLUSH, F_WRITE_ZEROES, IN, OK, OUT, WRITE_ZEROES, fd_of, pattern,
    ranges,
};
use crate::virtio::block::Block;
use crate::virtio::device::{Device, StorageProblem};
use crate::virtio::guest_driver::{Buffer, Machine};
use crate::virtio::small_files::SmallFiles;

const SECTORS: u64 = SEGMENT_BYTES / 512;

pub(super) fn on_file(file: File, bytes: u64, engine: usize) -> Disk {
    file.set_len(bytes).unwrap();
    let device =
        Block::with_engine("disk-0", fd_of(&file), false, &RateLimit::default(), ENGINES[engine]).unwrap();
    Disk { machine: Machine::start(device, F_FLUSH | F_DISCARD | F_WRITE_ZEROES, true), file }
}

fn sparse(bytes: u64) -> Disk {
    on_file(tempfile::tempfile().unwrap(), bytes, 0)
}

fn take(disk: &mut Disk) -> Vec<(u32, u32)> {
    disk.machine.device.take_changes(1).unwrap().runs
}

#[test]
fn changes_are_recorded_from_the_start_and_each_reply_names_the_previous_request() {
    let mut disk = sparse(9 * SEGMENT_BYTES + 512);
    assert_eq!(disk.status(OUT, 2 * SECTORS - 1, &[1; 1024], 0), OK);
    assert_eq!(disk.status(IN, 3 * SECTORS, &[], 512), OK);
    assert_eq!(disk.status(DISCARD, 0, &ranges(&[(5 * SECTORS, 8, 0)]), 0), OK);
    assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(7 * SECTORS, 1, 0), (9 * SECTORS, 1, 0)]), 0), OK);
    // Neither a copy for a fork nor a new driver affects them.
    disk.machine.device.take_written();
    disk.machine.device.forget_written();
    disk.machine.reset();
    disk.machine.activate();
    let changes = |after, runs: &[(u32, u32)]| Some(Changes { after, runs: runs.into() });
    assert_eq!(disk.machine.device.take_changes(7), changes(0, &[(1, 2), (5, 1), (7, 1), (9, 1)]));
    assert_eq!(disk.machine.device.take_changes(8), changes(7, &[]));
    assert_eq!(disk.status(OUT, 0, &[1; 512], 0), OK);
    assert_eq!(disk.machine.device.last_changes(10), changes(8, &[(0, 1)]));
    assert_eq!(Disk::new(&pattern(512), true).machine.device.take_changes(1), None);
}

#[test]
fn growth_keeps_the_changes_and_another_backing_changes_everything() {
    let mut disk = sparse(3 * SEGMENT_BYTES);
    assert_eq!(disk.status(OUT, 0, &[1; 512], 0), OK);
    disk.file.set_len(200 * SEGMENT_BYTES).unwrap();
    disk.machine.device.resize().unwrap();
    assert_eq!(take(&mut disk), [(0, 1), (3, 197)]);
    assert_eq!(disk.status(OUT, 199 * SECTORS, &[1; 512], 0), OK);
    assert_eq!(take(&mut disk), [(199, 1)]);
    assert_eq!(disk.swap(fd_of(&sparse(200 * SEGMENT_BYTES).file)), Ok(()));
    assert_eq!(take(&mut disk), [(0, 200)]);
}

#[test]
fn a_write_in_flight_is_reported_until_it_is_complete() {
    for engine in 0..2 {
        let Some(files) = SmallFiles::new(256 << 10) else { return };
        let (mut disk, other) =
            (on_file(files.file("disk", 0), 3 * SEGMENT_BYTES, engine), files.file("other", 0));
        SmallFiles::fill(&other);
        let at = disk.machine.buffers;
        disk.header(at, OUT, SECTORS);
        let write =
            [Buffer::Readable(at, 16), Buffer::Readable(at + 4096, 4096), Buffer::Writable(at + 64, 1)];
        disk.machine.queues[0].post(&write).unwrap();
        disk.machine.kick(0);
        disk.machine.until(|device, _| device.storage_problem() == Some(StorageProblem::Full));
        assert_eq!([take(&mut disk), take(&mut disk)], [[(1, 1)]; 2]);
        other.set_len(0).unwrap();
        disk.machine.device.try_again(&mut disk.machine.events);
        disk.machine.wait_used(0);
        assert_eq!([take(&mut disk), take(&mut disk)], [vec![(1, 1)], vec![]]);
    }
}

#[test]
fn many_changes_take_several_replies_and_are_merged_for_the_exit_record() {
    let count = RUNS_MAX as u64 + 2;
    let mut disk = sparse(2 * count * SEGMENT_BYTES);
    for segment in 0..count {
        assert_eq!(disk.status(DISCARD, 0, &ranges(&[(2 * segment * SECTORS, 8, 0)]), 0), OK);
    }
    let last = 2 * RUNS_MAX as u32;
    assert_eq!(disk.machine.device.last_changes(RUNS_MAX).unwrap().runs, [(0, last + 3)]);
    assert_eq!(take(&mut disk).len(), RUNS_MAX);
    assert_eq!(take(&mut disk), [(last, 1), (last + 2, 1)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]
    #[test]
    fn a_copy_plus_the_changed_segments_equals_the_disk(
        changes in proptest::collection::vec((0..4u32, 1..4u64, 0..40u64, 1..40u32, 1..255u8), 1..16),
        engine in 0..2usize,
    ) {
        let mut disk = on_file(tempfile::tempfile().unwrap(), 4 * SEGMENT_BYTES, engine);
        let mut copy = disk.content();
        let mut follow = |disk: &mut Disk| {
            for (first, count) in take(disk) {
                let from = u64::from(first) * SEGMENT_BYTES;
                let part = &mut copy[from as usize..][..count as usize * SEGMENT_BYTES as usize];
                disk.file.read_exact_at(part, from).unwrap();
            }
        };
        for (kind, border, before, count, byte) in changes {
            let sector = border * SECTORS - before;
            match kind {
                0 => prop_assert_eq!(disk.status(DISCARD, 0, &ranges(&[(sector, count, 0)]), 0), OK),
                1 => prop_assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(sector, count, 1)]), 0), OK),
                _ => prop_assert_eq!(disk.status(OUT, sector, &vec![byte; count as usize * 512], 0), OK),
            }
            if byte % 2 == 0 {
                follow(&mut disk);
            }
        }
        follow(&mut disk);
        prop_assert!(copy == disk.content());
    }
}
