//! Tests of the disk through its driver: its configuration, the requests it refuses, and that it stores data
//! like a plain file.

mod backing;
mod changes;
mod in_flight;
mod large_sectors;
mod standby;

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use blixard_vmm_api::rate::RateLimit;
use blixard_vmm_api::stats::Value;

use super::Block;
use super::engine::Engine;
use crate::stats::Samples;
use crate::virtio::backing::Backing;
use crate::virtio::device::Device;
use crate::virtio::guest_driver::{Buffer, Machine};

pub(super) const IN: u32 = 0;
pub(super) const OUT: u32 = 1;
pub(super) const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
pub(super) const DISCARD: u32 = 11;
pub(super) const WRITE_ZEROES: u32 = 13;

pub(super) const OK: u8 = 0;
pub(super) const IOERR: u8 = 1;
pub(super) const UNSUPP: u8 = 2;
/// The status byte before the device writes it.
const UNWRITTEN: u8 = 0xee;

const F_RO: u64 = 1 << 5;
pub(super) const F_FLUSH: u64 = 1 << 9;
pub(super) const F_DISCARD: u64 = 1 << 13;
pub(super) const F_WRITE_ZEROES: u64 = 1 << 14;

pub(super) struct Disk {
    pub(super) machine: Machine<Block>,
    file: File,
}

fn file_of(content: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(content).unwrap();
    file
}

fn fd_of(file: &File) -> OwnedFd {
    file.try_clone().unwrap().into()
}

/// With io_uring where the kernel has it, and without.
pub(super) const ENGINES: [fn(Backing) -> Engine; 2] = [Engine::new, Engine::plain];

impl Disk {
    pub(super) fn new(content: &[u8], read_only: bool) -> Self {
        Self::with(content, read_only, Engine::new, F_FLUSH)
    }

    pub(super) fn with(
        content: &[u8],
        read_only: bool,
        engine: fn(Backing) -> Engine,
        features: u64,
    ) -> Self {
        let file = file_of(content);
        let device =
            Block::with_engine("disk-0", fd_of(&file), read_only, &RateLimit::default(), engine).unwrap();
        Self { machine: Machine::start(device, features, true), file }
    }

    fn count(&self, name: &str) -> u64 {
        self.machine.device.counters().iter().find(|(n, _)| *n == name).unwrap().1
    }

    fn header(&self, at: u64, kind: u32, sector: u64) {
        let header = [kind.to_le_bytes().as_slice(), &[0; 4], &sector.to_le_bytes()].concat();
        self.machine.put(at, &header);
    }

    /// Executes one request. Returns its status, the used length and the data read.
    pub(super) fn request(&mut self, kind: u32, sector: u64, data: &[u8], space: u32) -> (u8, u32, Vec<u8>) {
        let at = self.machine.buffers;
        self.header(at, kind, sector);
        let (data_at, status_at) = (at + 4096, at + (4 << 20));
        self.machine.put(data_at, data);
        self.machine.put(status_at, &[UNWRITTEN]);
        let mut buffers = vec![Buffer::Readable(at, 16)];
        if !data.is_empty() {
            // In two pieces that do not end at the border of a sector.
            let cut = (data.len() as u32).min(100);
            buffers.push(Buffer::Readable(data_at, cut));
            buffers.push(Buffer::Readable(data_at + u64::from(cut), data.len() as u32 - cut));
        }
        if space > 0 {
            buffers.push(Buffer::Writable(data_at, space));
        }
        buffers.push(Buffer::Writable(status_at, 1));
        let head = self.machine.queues[0].post(&buffers).unwrap();
        self.machine.kick(0);
        let (used, length) = self.machine.wait_used(0);
        assert_eq!(used, head);
        (self.machine.get(status_at, 1)[0], length, self.machine.get(data_at, space as usize))
    }

    pub(super) fn status(&mut self, kind: u32, sector: u64, data: &[u8], space: u32) -> u8 {
        self.request(kind, sector, data, space).0
    }

    fn swap(&mut self, backing: OwnedFd) -> Result<(), String> {
        self.machine.device.swap(backing, &mut self.machine.events)
    }

    pub(super) fn content(&self) -> Vec<u8> {
        let mut content = vec![0; self.file.metadata().unwrap().len() as usize];
        self.file.read_exact_at(&mut content, 0).unwrap();
        content
    }
}

pub(super) fn ranges(list: &[(u64, u32, u32)]) -> Vec<u8> {
    list.iter()
        .flat_map(|(s, n, f)| {
            [s.to_le_bytes().to_vec(), n.to_le_bytes().to_vec(), f.to_le_bytes().to_vec()].concat()
        })
        .collect()
}

pub(super) fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i / 512) as u8 ^ i as u8).collect()
}

/// Offers a read of each of the first `count` sectors at once, without kicking.
fn offer_reads(disk: &mut Disk, count: u64) -> Vec<u16> {
    let at = disk.machine.buffers;
    let mut heads = vec![];
    for i in 0..count {
        let (header, table) = (at + 0x1000 * i, at + 0x1000 * i + 2048);
        disk.header(header, IN, i);
        disk.machine.put(header + 16, &[UNWRITTEN]);
        let buffers = [
            Buffer::Readable(header, 16),
            Buffer::Writable(header + 512, 512),
            Buffer::Writable(header + 16, 1),
        ];
        heads.push(disk.machine.queues[0].post_indirect(table, &buffers).unwrap());
    }
    heads
}

#[test]
fn the_configuration_space_has_size_limits_and_features() {
    let disk = Disk::new(&pattern(8 * 512), false);
    let mut config = [0; 64];
    disk.machine.device.info().config.read(0, &mut config);
    assert_eq!(config[0..8], 8u64.to_le_bytes());
    assert_eq!(config[12..16], 254u32.to_le_bytes());
    assert_eq!(config[20..24], 512u32.to_le_bytes());
    assert_eq!(config[52..56], 32u32.to_le_bytes(), "max_write_zeroes_seg");
    assert_eq!(config[60..], [0; 4], "nothing after the end");
    assert_eq!(
        disk.machine.device.info().features & (F_RO | F_FLUSH | F_WRITE_ZEROES),
        F_FLUSH | F_WRITE_ZEROES
    );
    let disk = Disk::new(&pattern(512), true);
    assert_eq!(disk.machine.device.info().features & (F_RO | F_DISCARD | F_WRITE_ZEROES), F_RO);
}

#[test]
fn reads_and_writes_return_the_number_of_bytes_written_to_the_guest() {
    for (engine, features) in [(ENGINES[0], F_FLUSH), (ENGINES[1], F_FLUSH), (ENGINES[0], 0), (ENGINES[1], 0)]
    {
        let mut disk = Disk::with(&pattern(16 * 512), false, engine, features);
        let (status, length, data) = disk.request(IN, 3, &[], 1024);
        assert_eq!((status, length), (OK, 1025));
        assert_eq!(data, pattern(16 * 512)[3 * 512..5 * 512]);
        let (status, length, _) = disk.request(OUT, 15, &[7; 512], 0);
        assert_eq!((status, length), (OK, 1));
        assert_eq!(disk.content()[15 * 512..], [7; 512]);
        assert_eq!(disk.status(FLUSH, 0, &[], 0), OK);
        let (status, length, id) = disk.request(GET_ID, 0, &[], 20);
        assert_eq!((status, length), (OK, 21));
        assert_eq!(&id, b"disk-0\0\0\0\0\0\0\0\0\0\0\0\0\0\0");
    }
}

#[test]
fn requests_beyond_the_end_of_the_disk_are_refused() {
    let mut disk = Disk::new(&pattern(8 * 512), false);
    let before = disk.content();
    for sector in [8, 9, u64::MAX, u64::MAX / 512, 1 << 55] {
        assert_eq!(disk.request(IN, sector, &[], 512).0, IOERR, "{sector}");
        assert_eq!(disk.status(OUT, sector, &[1; 512], 0), IOERR, "{sector}");
        assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(sector, 1, 0)]), 0), IOERR, "{sector}");
        assert_eq!(disk.status(DISCARD, 0, &ranges(&[(sector, 1, 0)]), 0), IOERR, "{sector}");
    }
    assert_eq!(disk.status(IN, 7, &[], 1024), IOERR);
    assert_eq!(disk.status(IN, 0, &[], 511), IOERR);
    assert_eq!(disk.status(OUT, 0, &[1; 700], 0), IOERR);
    assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(0, u32::MAX, 0)]), 0), IOERR);
    assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(0, 1, 0)])[..15], 0), IOERR);
    assert_eq!(disk.status(WRITE_ZEROES, 0, &[], 0), IOERR);
    assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(0, 1, 0); 33]), 0), IOERR);
    assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(0, 1, 2)]), 0), UNSUPP);
    assert_eq!(disk.status(DISCARD, 0, &ranges(&[(0, 1, 1)]), 0), UNSUPP);
    assert_eq!(disk.status(GET_ID, 0, &[], 19), IOERR);
    for kind in [2, 3, 5, 9, 10, 12, 14, 0x100, u32::MAX] {
        assert_eq!(disk.status(kind, 0, &[0; 512], 0), UNSUPP, "{kind}");
    }
    assert_eq!(disk.content(), before);
    assert_eq!(disk.machine.interrupts.reset_count(), 0, "the disk continues to work");
}

#[test]
fn a_discard_range_over_the_advertised_limit_is_refused() {
    let mut disk = Disk::new(&pattern(512), false);
    disk.machine.reset();
    // Sparse: nothing is stored.
    disk.file.set_len(1 << 30).unwrap();
    disk.machine.device = Block::new("disk-0", fd_of(&disk.file), false, &RateLimit::default()).unwrap();
    disk.machine.activate();
    let mut config = [0; 60];
    disk.machine.device.info().config.read(0, &mut config);
    let limit = |at: usize| u32::from_le_bytes(config[at..at + 4].try_into().unwrap());
    assert_eq!(limit(44), 8, "only whole blocks of the host's file system can be freed");
    for (kind, most) in [(DISCARD, limit(36)), (WRITE_ZEROES, limit(48))] {
        assert_eq!(disk.status(kind, 0, &ranges(&[(0, most, 0)]), 0), OK);
        assert_eq!(disk.status(kind, 0, &ranges(&[(0, most + 1, 0)]), 0), IOERR);
    }
}

#[test]
fn a_read_only_disk_refuses_all_changes() {
    let mut disk = Disk::new(&pattern(8 * 512), true);
    assert_eq!(disk.status(OUT, 0, &[1; 512], 0), IOERR);
    assert_eq!(disk.status(DISCARD, 0, &ranges(&[(0, 1, 0)]), 0), IOERR);
    assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(0, 1, 0)]), 0), IOERR);
    assert_eq!(disk.status(IN, 0, &[], 512), OK);
    assert_eq!(disk.content(), pattern(8 * 512));
}

#[test]
fn a_chain_without_header_or_status_stops_the_device_until_its_reset() {
    for buffers in [
        vec![Buffer::Readable(0x8000, 15), Buffer::Writable(0x9000, 1)],
        vec![Buffer::Readable(0x8000, 16)],
        vec![Buffer::Writable(0x8000, 16)],
    ] {
        let mut disk = Disk::new(&pattern(512), false);
        disk.machine.queues[0].post(&buffers).unwrap();
        disk.machine.kick(0);
        assert_eq!(disk.machine.interrupts.reset_count(), 1);
        assert!(disk.machine.device.failure().is_some());
        disk.machine.reset();
        disk.machine.activate();
        assert_eq!(disk.status(IN, 0, &[], 512), OK);
    }
}

#[test]
fn each_request_that_reached_the_backing_is_timed_with_its_kind() {
    for engine in ENGINES {
        let mut disk = Disk::with(&pattern(8192), false, engine, F_FLUSH);
        let begin = Instant::now();
        for _ in 0..3 {
            assert_eq!(disk.status(IN, 0, &[], 512), OK);
        }
        for _ in 0..2 {
            assert_eq!(disk.status(OUT, 1, &pattern(512), 0), OK);
        }
        assert_eq!(disk.status(FLUSH, 0, &[], 0), OK);
        assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(0, 1, 0)]), 0), OK);
        assert_eq!(disk.status(IN, 1000, &[], 512), IOERR);
        let passed = begin.elapsed().as_micros() as u64;
        let mut samples = Samples::default();
        disk.machine.device.samples(samples.of("blk.root"));
        let timed = samples.page(0).samples.into_iter().filter_map(|sample| match sample.value {
            Value::Histogram(histogram) => Some((sample.name, histogram.count(), histogram.sum)),
            Value::Count(_) => None,
        });
        let timed: Vec<_> = timed.collect();
        assert!(timed.iter().map(|(_, _, sum)| sum).sum::<u64>() <= passed, "{timed:?} in {passed}");
        let counts: Vec<_> = timed.iter().map(|(name, count, _)| (name.as_str(), *count)).collect();
        let wanted =
            [("read_us", 3), ("write_us", 2), ("flush_us", 1), ("discard_us", 0), ("write_zeroes_us", 1)];
        assert_eq!(counts, wanted);
    }
}

#[test]
fn io_uring_is_used_where_the_kernel_has_it() {
    let disk = Disk::new(&pattern(512), false);
    match io_uring::IoUring::new(1) {
        Ok(_) => assert_eq!(disk.count("io_uring"), 1),
        Err(error) => blixard_needs::missing(&format!("io_uring: {error}")),
    }
    assert_eq!(Disk::with(&pattern(512), false, Engine::plain, F_FLUSH).count("io_uring"), 0);
}
