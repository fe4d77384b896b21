//! Tests of what is behind the disk: files that are unsuitable, full, broken, resized or replaced.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::{Duration, Instant};

use blixard_vmm_api::rate::{Bucket, RateLimit};

use super::{
    Disk, ENGINES, F_FLUSH, FLUSH, IN, IOERR, OK, OUT, UNWRITTEN, WRITE_ZEROES, fd_of, file_of, offer_reads,
    pattern, ranges,
};
use crate::virtio::backing::BackingError;
use crate::virtio::block::{Block, BlockError};
use crate::virtio::device::{Device, StorageProblem};
use crate::virtio::guest_driver::{Buffer, EventLoop, Machine};
use crate::virtio::small_files::SmallFiles;

#[test]
fn invalid_disk_files_are_refused_with_the_reason() {
    let error = |fd: OwnedFd, read_only| match Block::new("d", fd, read_only, &RateLimit::default()) {
        Err(BlockError::Backing(_, error)) => error,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("accepted"),
    };
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    std::fs::write(&path, [0; 1024]).unwrap();
    let open = |options: &mut OpenOptions| -> OwnedFd { options.open(&path).unwrap().into() };
    let (socket, _other) = std::os::unix::net::UnixStream::pair().unwrap();
    assert!(matches!(error(socket.into(), false), BackingError::Kind));
    assert!(matches!(error(File::open(&directory).unwrap().into(), true), BackingError::Kind));
    assert!(matches!(error(fd_of(&file_of(&[])), false), BackingError::Empty));
    assert!(matches!(error(fd_of(&file_of(&[0; 700])), false), BackingError::Partial(700)));
    assert!(matches!(error(open(OpenOptions::new().read(true)), false), BackingError::NotWritable));
    assert!(matches!(error(open(OpenOptions::new().write(true)), false), BackingError::NotReadable));
    assert!(matches!(error(open(OpenOptions::new().read(true).append(true)), false), BackingError::Append));
    let name = std::ffi::CString::new(path.to_str().unwrap()).unwrap();
    // SAFETY: `name` is a string with a NUL that lives until the call returns. (OpenOptions drops O_PATH with
    // musl.)
    let by_path = unsafe { libc::open(name.as_ptr(), libc::O_PATH) };
    // SAFETY: the descriptor was just opened and has no other owner; -1 is refused by `from_raw_fd`.
    let by_path = unsafe { OwnedFd::from_raw_fd(by_path) };
    assert!(matches!(error(by_path, true), BackingError::NotReadable));
    assert!(Block::new("d", open(OpenOptions::new().read(true)), true, &RateLimit::default()).is_ok());
    for id in ["", "with space", "123456789012345678901", "ü"] {
        assert!(matches!(
            Block::new(id, open(OpenOptions::new().read(true)), true, &RateLimit::default()),
            Err(BlockError::Id(_))
        ));
    }
    let mut unchanged = vec![];
    File::open(&path).unwrap().read_to_end(&mut unchanged).unwrap();
    assert_eq!(unchanged, [0; 1024], "probing changes nothing, not even the size");
}

#[test]
fn a_truncated_disk_file_fails_only_the_affected_requests() {
    for engine in ENGINES {
        let mut disk = Disk::with(&pattern(8 * 512), false, engine, F_FLUSH);
        disk.file.set_len(4 * 512).unwrap();
        let (status, length, _) = disk.request(IN, 3, &[], 1024);
        assert_eq!((status, length), (IOERR, 0), "no bytes are reported as written");
        assert_eq!(disk.status(IN, 3, &[], 512), OK);
    }
}

#[test]
fn a_backing_without_page_cache_serves_requests_whose_memory_is_not_aligned() {
    // More than one bounce buffer.
    let data = pattern(300 << 10);
    for engine in ENGINES {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        file.write_all_at(&vec![0; 4096 + data.len()], 0).unwrap();
        let opened = OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(&path);
        let Ok(direct) = opened else {
            blixard_needs::missing("a folder for temporary files that allows O_DIRECT");
            return;
        };
        let device =
            Block::with_engine("disk-0", direct.into(), false, &RateLimit::default(), engine).unwrap();
        let mut disk = Disk { machine: Machine::start(device, F_FLUSH, true), file };
        assert_eq!(disk.status(OUT, 8, &data, 0), OK);
        assert!(disk.content()[4096..] == data);
        let at = disk.machine.buffers;
        let (first, rest) = (at + 0x101, at + (1 << 20) + 3);
        disk.header(at, IN, 8);
        disk.machine.put(at + 16, &[UNWRITTEN]);
        let buffers = [
            Buffer::Readable(at, 16),
            Buffer::Writable(first, 100),
            Buffer::Writable(rest, (300 << 10) - 100),
            Buffer::Writable(at + 16, 1),
        ];
        disk.machine.queues[0].post(&buffers).unwrap();
        disk.machine.kick(0);
        disk.machine.wait_used(0);
        assert_eq!(disk.machine.get(at + 16, 1), [OK]);
        assert!([disk.machine.get(first, 100), disk.machine.get(rest, data.len() - 100)].concat() == data);
    }
}

#[test]
fn after_a_failed_flush_all_later_ones_fail() {
    for engine in ENGINES {
        // Secret memory (Linux 5.14) is a file that cannot be flushed.
        // SAFETY: the call takes a number only.
        let secret = unsafe { libc::syscall(libc::SYS_memfd_secret, 0) } as i32;
        if secret < 0 {
            blixard_needs::missing_optional("a kernel with memfd_secret");
            return;
        }
        // SAFETY: the descriptor was just created and has no other owner.
        let file = unsafe { File::from_raw_fd(secret) };
        file.set_len(4096).unwrap();
        let device =
            Block::with_engine("disk-0", fd_of(&file), false, &RateLimit::default(), engine).unwrap();
        let mut disk = Disk { machine: Machine::start(device, F_FLUSH, true), file };
        assert_eq!(disk.machine.device.storage_problem(), None);
        assert_eq!(disk.status(FLUSH, 0, &[], 0), IOERR);
        // The new backing could be flushed.
        assert_eq!(disk.swap(fd_of(&file_of(&pattern(512)))), Ok(()));
        assert_eq!(disk.status(FLUSH, 0, &[], 0), IOERR);
        assert_eq!(disk.status(IN, 0, &[], 512), OK);
        disk.machine.reset();
        disk.machine.activate();
        assert_eq!(disk.status(FLUSH, 0, &[], 0), IOERR, "the next driver uses the same disk");
        assert_eq!(disk.machine.device.storage_problem(), Some(StorageProblem::Lost));
        assert_eq!((disk.machine.device.take_changes(1), disk.machine.device.last_changes(1)), (None, None));
    }
}

#[test]
fn a_write_without_free_space_waits_for_it_and_so_do_later_requests() {
    // With O_DSYNC the ring does all writes.
    for (engine, flags) in [(ENGINES[0], 0), (ENGINES[0], libc::O_DSYNC), (ENGINES[1], 0)] {
        let Some(files) = SmallFiles::new(256 << 10) else { return };
        let (file, other) = (files.file("disk", flags), files.file("other", 0));
        file.set_len(1 << 20).unwrap();
        let device =
            Block::with_engine("disk-0", fd_of(&file), false, &RateLimit::default(), engine).unwrap();
        let mut disk = Disk { machine: Machine::start(device, F_FLUSH, true), file };
        let at = disk.machine.buffers;
        let (data, zeroes, status) = (pattern(16 << 10), ranges(&[(64, 8, 0)]), at + 0x100);
        disk.machine.put(at + 0x1000, &data);
        disk.machine.put(at + 0x200, &zeroes);
        disk.machine.put(status, &[UNWRITTEN; 3]);
        let expect = |disk: &mut Disk, problem, answers| {
            let begin = Instant::now();
            loop {
                disk.machine.events.turn(&mut disk.machine.device, Duration::from_millis(20));
                let found = (disk.machine.device.storage_problem(), disk.machine.get(status, 3));
                if found == (problem, vec![answers; 3]) {
                    return;
                }
                assert!(begin.elapsed() < Duration::from_secs(20), "{found:?}");
            }
        };
        let requests = [
            (OUT, Some(Buffer::Readable(at + 0x1000, 16 << 10))),
            (WRITE_ZEROES, Some(Buffer::Readable(at + 0x200, 16))),
            (FLUSH, None),
        ];
        // Room for a part of the write.
        SmallFiles::fill(&other);
        other.set_len(252 << 10).unwrap();
        for (number, (kind, buffer)) in (0..).zip(requests) {
            let header = at + 0x10 * number;
            disk.header(header, kind, 0);
            let buffers = [Buffer::Readable(header, 16)].into_iter().chain(buffer);
            let buffers: Vec<_> = buffers.chain([Buffer::Writable(status + number, 1)]).collect();
            disk.machine.queues[0].post(&buffers).unwrap();
            disk.machine.kick(0);
            expect(&mut disk, Some(StorageProblem::Full), UNWRITTEN);
        }
        disk.machine.device.try_again(&mut disk.machine.events);
        assert_eq!(disk.machine.device.storage_problem(), Some(StorageProblem::Full), "the VM stays paused");
        expect(&mut disk, Some(StorageProblem::Full), UNWRITTEN);
        other.set_len(0).unwrap();
        // A file system may need a moment until freed space can be used.
        let begin = Instant::now();
        while disk.machine.device.storage_problem().is_some() && begin.elapsed() < Duration::from_secs(20) {
            disk.machine.device.try_again(&mut disk.machine.events);
            disk.machine.events.turn(&mut disk.machine.device, Duration::from_millis(20));
        }
        expect(&mut disk, None, OK);
        assert_eq!(disk.content()[..16 << 10], data);
        (0..3).for_each(|_| assert!(disk.machine.queues[0].take_used().is_some()));
    }
}

#[test]
fn a_request_that_waits_for_space_counts_once_for_limits_and_statistics() {
    let Some(files) = SmallFiles::new(256 << 10) else { return };
    let (file, other) = (files.file("disk", 0), files.file("other", 0));
    file.set_len(1 << 20).unwrap();
    // Enough for two requests.
    let operations = Some(Bucket { size: 2, burst: 0, refill_ms: 3_600_000 });
    let limit = RateLimit { bytes: None, operations };
    let device = Block::new("disk-0", fd_of(&file), false, &limit).unwrap();
    let mut disk = Disk { machine: Machine::start(device, F_FLUSH, true), file };
    let at = disk.machine.buffers;
    SmallFiles::fill(&other);
    disk.header(at, WRITE_ZEROES, 0);
    disk.machine.put(at + 0x200, &ranges(&[(64, 8, 0)]));
    disk.machine.put(at + 0x100, &[UNWRITTEN]);
    let buffers =
        [Buffer::Readable(at, 16), Buffer::Readable(at + 0x200, 16), Buffer::Writable(at + 0x100, 1)];
    disk.machine.queues[0].post(&buffers).unwrap();
    disk.machine.kick(0);
    for _ in 0..3 {
        assert_eq!(disk.machine.device.storage_problem(), Some(StorageProblem::Full));
        disk.machine.device.try_again(&mut disk.machine.events);
    }
    other.set_len(0).unwrap();
    disk.machine.until(|device, _| {
        device.try_again(&mut EventLoop::new());
        device.storage_problem().is_none()
    });
    disk.machine.wait_used(0);
    assert_eq!(disk.machine.get(at + 0x100, 1), [OK]);
    assert_eq!(disk.count("write_zeroes"), 1);
    assert_eq!(disk.status(FLUSH, 0, &[], 0), OK, "the second request");
}

#[test]
fn a_resize_is_announced_to_the_driver_and_changes_the_valid_range() {
    let mut disk = Disk::new(&pattern(8 * 512), false);
    assert_eq!(disk.status(IN, 15, &[], 512), IOERR);
    disk.file.set_len(16 * 512).unwrap();
    disk.machine.device.resize().unwrap();
    assert_eq!(disk.machine.interrupts.config_count(), 1);
    assert_eq!(disk.machine.device.info().config.field(0), 16);
    assert_eq!(disk.status(IN, 15, &[], 512), OK);
    disk.file.set_len(4 * 512).unwrap();
    disk.machine.device.resize().unwrap();
    assert_eq!(disk.status(IN, 4, &[], 512), IOERR);
    disk.file.set_len(700).unwrap();
    let error = disk.machine.device.resize().unwrap_err();
    assert!(error.contains("700 bytes"), "{error}");
    assert_eq!(disk.machine.device.info().config.field(0), 4, "the last usable size stays");
}

#[test]
fn a_swapped_backing_gets_all_later_requests_and_the_old_one_all_earlier_ones() {
    for engine in ENGINES {
        let mut disk = Disk::with(&pattern(256 * 512), false, engine, F_FLUSH);
        let new = file_of(&vec![7; 300 * 512]);
        offer_reads(&mut disk, 200);
        disk.machine.kick(0);
        assert_eq!(disk.swap(fd_of(&new)), Ok(()));
        assert_eq!(disk.machine.device.info().config.field(0), 300);
        for _ in 0..200 {
            disk.machine.wait_used(0);
        }
        let at = disk.machine.buffers;
        assert_eq!(disk.machine.get(at + 512, 512), pattern(512), "the first request began before the swap");
        assert_eq!(disk.status(OUT, 299, &[9; 512], 0), OK);
        let mut end = [0; 512];
        new.read_exact_at(&mut end, 299 * 512).unwrap();
        assert_eq!(end, [9; 512]);
        assert_eq!(disk.content(), pattern(256 * 512));
        let (read_only, _other) = std::os::unix::net::UnixStream::pair().unwrap();
        assert!(disk.swap(read_only.into()).unwrap_err().contains("neither a regular file"));
        assert_eq!(disk.status(IN, 299, &[], 512), OK, "the disk keeps the backing it has");
    }
}
