//! Tests with many requests at once, which a rate limit, a pause or a reset may hold up.

use std::fs::File;
use std::time::Duration;

use blixard_vmm_api::rate::{Bucket, RateLimit};

use super::{
    DISCARD, Disk, ENGINES, F_FLUSH, FLUSH, IN, OK, OUT, UNWRITTEN, WRITE_ZEROES, fd_of, file_of,
    offer_reads, pattern, ranges,
};
use crate::snapshot::codec::{Reader as StateReader, Writer};
use crate::virtio::block::Block;
use crate::virtio::device::Device;
use crate::virtio::guest_driver::{Buffer, Machine};

#[test]
fn many_small_writes_are_answered_by_one_interrupt() {
    let mut disk = Disk::new(&pattern(256 * 512), false);
    let at = disk.machine.buffers;
    disk.header(at, OUT, 3);
    disk.machine.put(at + 64, &[UNWRITTEN]);
    let write = [Buffer::Readable(at, 16), Buffer::Readable(at + 4096, 4096), Buffer::Writable(at + 64, 1)];
    (0..20).for_each(|_| assert!(disk.machine.queues[0].post(&write).is_some()));
    disk.machine.queues[0].want_interrupt();
    disk.machine.kick(0);
    (0..20).for_each(|_| assert_eq!(disk.machine.wait_used(0).1, 1));
    assert_eq!(disk.machine.interrupts.used_count(0), 1);
    assert_eq!(disk.machine.get(at + 64, 1), [OK]);
}

#[test]
fn other_devices_get_a_turn_after_each_discard_and_each_write_of_zeroes() {
    for kind in [DISCARD, WRITE_ZEROES] {
        let mut disk = Disk::new(&pattern(8 * 512), false);
        let at = disk.machine.buffers;
        disk.header(at, kind, 0);
        disk.machine.put(at + 32, &ranges(&[(0, 8, 0)]));
        let request = [Buffer::Readable(at, 16), Buffer::Readable(at + 32, 16), Buffer::Writable(at + 64, 1)];
        (0..3).for_each(|_| assert!(disk.machine.queues[0].post(&request).is_some()));
        disk.machine.kick(0);
        assert_eq!(std::iter::from_fn(|| disk.machine.queues[0].take_used()).count(), 1);
        // The others need no further kick.
        (0..2).for_each(|_| assert_eq!(disk.machine.wait_used(0).1, 1));
        assert_eq!(disk.machine.get(at + 64, 1), [OK]);
    }
}

#[test]
fn more_requests_than_the_engine_takes_are_each_answered_once() {
    for engine in ENGINES {
        let content = pattern(256 * 512);
        let mut disk = Disk::with(&content, false, engine, F_FLUSH);
        let mut heads = offer_reads(&mut disk, 256);
        disk.machine.kick(0);
        let mut used: Vec<_> = (0..256).map(|_| disk.machine.wait_used(0).0).collect();
        used.sort_unstable();
        heads.sort_unstable();
        assert_eq!(used, heads);
        let at = disk.machine.buffers;
        for i in 0..256u64 {
            assert_eq!(disk.machine.get(at + 0x1000 * i + 512, 512), content[i as usize * 512..][..512]);
            assert_eq!(disk.machine.get(at + 0x1000 * i + 16, 1), [OK]);
        }
        assert_eq!(disk.count("in_flight"), 0);
    }
}

#[test]
fn requests_in_flight_complete_before_a_pause_or_a_reset() {
    for engine in ENGINES {
        let mut disk = Disk::with(&pattern(256 * 512), false, engine, F_FLUSH);
        offer_reads(&mut disk, 256);
        disk.machine.kick(0);
        disk.machine.device.on_pause(true, &mut disk.machine.events);
        assert_eq!(disk.count("in_flight"), 0);
        let before = std::iter::from_fn(|| disk.machine.queues[0].take_used()).count();
        while disk.machine.events.turn(&mut disk.machine.device, Duration::from_millis(20)) > 0 {}
        assert_eq!(disk.machine.queues[0].take_used(), None, "a paused disk begins nothing");
        disk.machine.device.on_pause(false, &mut disk.machine.events);
        for _ in before..256 {
            disk.machine.wait_used(0);
        }

        offer_reads(&mut disk, 256);
        disk.machine.kick(0);
        disk.machine.reset();
        assert_eq!(disk.count("in_flight"), 0);
        assert_eq!(disk.machine.events.watched(), 0);
        disk.machine.activate();
        assert_eq!(disk.status(IN, 0, &[], 512), OK);
    }
}

#[test]
fn a_pause_waits_for_flushes_in_progress() {
    for engine in ENGINES {
        let mut disk = Disk::with(&pattern(512), false, engine, F_FLUSH);
        let at = disk.machine.buffers;
        for i in 0..40 {
            disk.header(at + 32 * i, FLUSH, 0);
            let buffers = [Buffer::Readable(at + 32 * i, 16), Buffer::Writable(at + 32 * i + 16, 1)];
            disk.machine.queues[0].post(&buffers).unwrap();
        }
        disk.machine.kick(0);
        disk.machine.device.on_pause(true, &mut disk.machine.events);
        assert_eq!(disk.count("in_flight"), 0);
        let used = std::iter::from_fn(|| disk.machine.queues[0].take_used()).count();
        assert_eq!(used, 40, "requests that were begun are finished when the pause begins");
    }
}

#[test]
fn a_broken_ring_with_requests_in_flight_stops_the_disk_only() {
    for engine in ENGINES {
        let mut disk = Disk::with(&pattern(256 * 512), false, engine, F_FLUSH);
        offer_reads(&mut disk, 50);
        disk.machine.queues[0].available_entry(50, 999);
        disk.machine.queues[0].available_index(51);
        disk.machine.kick(0);
        assert_eq!(disk.machine.interrupts.reset_count(), 1);
        assert_eq!(disk.count("in_flight"), 0);
        assert_eq!(
            disk.machine.events.turn(&mut disk.machine.device, Duration::from_millis(20)),
            0,
            "no event comes again and again"
        );
        disk.machine.reset();
        disk.machine.activate();
        assert_eq!(disk.status(IN, 0, &[], 512), OK);
    }
}

#[test]
fn a_rate_limited_disk_completes_excess_requests_later() {
    let sectors = |count: u64| Some(Bucket { size: 512 * count, burst: 0, refill_ms: 200 });
    let requests = |count| Some(Bucket { size: count, burst: 0, refill_ms: 200 });
    for limit in [
        RateLimit { bytes: sectors(8), operations: None },
        RateLimit { bytes: None, operations: requests(8) },
    ] {
        for engine in ENGINES {
            let file = file_of(&pattern(64 * 512));
            let device = Block::with_engine("disk-0", fd_of(&file), false, &limit, engine).unwrap();
            let mut disk = Disk { machine: Machine::start(device, F_FLUSH, true), file };
            let begin = std::time::Instant::now();
            offer_reads(&mut disk, 24);
            disk.machine.kick(0);
            for done in 1..=24_u32 {
                disk.machine.wait_used(0);
                let earliest = Duration::from_millis(25) * done.saturating_sub(8);
                assert!(begin.elapsed() >= earliest, "request {done} is early");
            }
            assert!(disk.count("limited") > 0);
            offer_reads(&mut disk, 24);
            disk.machine.kick(0);
            disk.machine.reset();
            assert_eq!(disk.machine.events.watched(), 0, "held requests are dropped at the reset");
            disk.machine.activate();
            assert_eq!(disk.status(IN, 0, &[], 512), OK);
        }
    }
}

#[test]
fn a_restored_disk_keeps_its_rate_limit_tokens() {
    let limit =
        RateLimit { bytes: Some(Bucket { size: 1024, burst: 0, refill_ms: 60_000 }), operations: None };
    let file = file_of(&pattern(8 * 512));
    let disk = |file: &File| Block::new("disk-0", fd_of(file), false, &limit).unwrap();
    let mut machine = Machine::start(disk(&file), F_FLUSH, true);
    machine.device.on_pause(true, &mut machine.events);
    let mut state = Writer::new();
    machine.device.save(&mut state);
    let full = state.into_bytes();
    let mut other = Disk { machine: Machine::start(disk(&file), F_FLUSH, true), file };
    assert_eq!(other.status(IN, 0, &[], 1024), OK);
    let mut state = Writer::new();
    other.machine.device.save(&mut state);
    let spent = state.into_bytes();
    for (state, expected) in [(full, 1), (spent, 0)] {
        let mut restored = Disk {
            machine: Machine::start(disk(&other.file), F_FLUSH, true),
            file: fd_of(&other.file).into(),
        };
        restored.machine.reset();
        restored.machine.device.restore(&mut StateReader::new(&state)).unwrap();
        restored.machine.activate();
        offer_reads(&mut restored, 1);
        restored.machine.kick(0);
        restored.machine.device.on_pause(true, &mut restored.machine.events);
        let answered = std::iter::from_fn(|| restored.machine.queues[0].take_used()).count();
        assert_eq!(answered, expected);
    }
}

#[test]
fn a_read_that_ends_after_the_dirty_map_was_taken_marks_its_memory_again() {
    use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

    // Reads that miss the page cache stay in flight.
    let mut disk = Disk::new(&pattern(8 << 20), false);
    disk.file.sync_all().unwrap();
    // SAFETY: no pointers are involved.
    unsafe {
        libc::posix_fadvise(std::os::fd::AsRawFd::as_raw_fd(&disk.file), 0, 0, libc::POSIX_FADV_DONTNEED)
    };
    let (at, memory) = (disk.machine.buffers, disk.machine.memory.clone());
    let map = memory.iter().next().unwrap().bitmap().map();
    map.track(16 << 20);
    disk.header(at, IN, 0);
    let read = [Buffer::Readable(at, 16), Buffer::Writable(4 << 20, 8 << 20), Buffer::Writable(at + 64, 1)];
    disk.machine.queues[0].post(&read).unwrap();
    disk.machine.kick(0);
    if disk.count("in_flight") == 0 {
        return blixard_needs::missing_optional("io_uring and a temporary folder on a disk");
    }
    map.take_into(&mut [0; 64]);
    disk.machine.wait_used(0);
    let mut words = [0; 64];
    map.take_into(&mut words);
    assert_eq!(words[16..48], [u64::MAX; 32]);
}

#[test]
fn a_disk_presents_the_block_size_that_the_guest_knows() {
    let mut disk = Disk::new(&pattern(8 * 512), false).machine.device;
    disk.keep_block_size(4096).unwrap();
    assert_eq!((disk.info().config.field(20), disk.block_size()), (4096, 4096));
    let refused = disk.keep_block_size(256).unwrap_err().to_string();
    assert_eq!(refused, "the guest uses blocks of 256 bytes");
}
