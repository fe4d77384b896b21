//! A full pool, as a VMM sees it through the descriptor that it gets from the agent.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_agent::disk::DiskDriver;
use blixard_agent::disk::thin::ThinDisks;

use super::{Loop, MIB, run, vm};

const PIECE: usize = 1 << 20;
const PAGE: usize = 4096;

/// Writes whole MiB of a volume. Each is filled with a byte that depends on its number.
pub(super) struct Writer {
    volume: File,
    room: Vec<u8>,
}

fn byte_of(mib: u64) -> u8 {
    u8::try_from(1 + mib % 255).unwrap()
}

fn aligned(room: &mut [u8]) -> &mut [u8] {
    let begin = room.as_ptr().align_offset(PAGE);
    room.get_mut(begin..begin + PIECE).unwrap()
}

impl Writer {
    pub(super) fn new(volumes: &ThinDisks, number: u64) -> Self {
        Self { volume: volumes.open(vm(number)).unwrap().into(), room: vec![0; PIECE + PAGE] }
    }

    pub(super) fn write(&mut self, mib: u64) -> io::Result<()> {
        let piece = aligned(&mut self.room);
        piece.fill(byte_of(mib));
        self.volume.write_all_at(piece, mib * MIB)
    }

    /// Writes from this MiB on until the pool is full. Returns the MiB that it has refused.
    fn fill(&mut self, mut mib: u64) -> u64 {
        loop {
            let begin = Instant::now();
            if let Err(error) = self.write(mib) {
                assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
                assert!(begin.elapsed() < Duration::from_secs(30), "the kernel has queued the write");
                return mib;
            }
            mib += 1;
        }
    }

    /// Checks that a flush succeeds, and that these MiB have what was written.
    pub(super) fn check(&mut self, written: Range<u64>) {
        self.volume.sync_data().unwrap();
        let piece = aligned(&mut self.room);
        for mib in written {
            self.volume.read_exact_at(piece, mib * MIB).unwrap();
            assert!(piece.iter().step_by(512).all(|byte| *byte == byte_of(mib)), "at {mib} MiB");
        }
    }
}

pub(super) fn data(state: &Path, _: &Path) {
    let disk = Loop::new(300 * MIB);
    let volumes = ThinDisks::open(state, &disk.disk, 10).unwrap();
    (1..=3).for_each(|number| volumes.create(vm(number), 1024 * MIB).unwrap());
    let [mut first, mut second, mut third] = [1, 2, 3].map(|number| Writer::new(&volumes, number));
    (300..308).for_each(|mib| second.write(mib).unwrap());
    third.write(300).unwrap();
    let refused = first.fill(300);
    assert_eq!(first.fill(refused), refused, "there is still no room");
    assert!(volumes.problem().unwrap().contains("paused"));
    // A VM that needs no more room keeps running.
    third.write(300).unwrap();
    third.check(300..301);
    assert!(volumes.create(vm(4), 1024 * MIB).is_err());

    // A VM that waits for room is stopped and removed.
    second.fill(308);
    drop(second);
    volumes.remove(vm(2)).unwrap();
    let next = first.fill(refused);
    assert!(next >= refused + 8, "{refused}, {next}");

    drop(volumes);
    disk.file.as_file().set_len(320 * MIB).unwrap();
    run("losetup", &["--set-capacity", disk.name()]);
    let volumes = ThinDisks::open(state, &disk.disk, 11).unwrap();
    let last = first.fill(next);
    assert!(last >= next + 19, "{next}, {last}");
    first.check(refused - 8..last);
    drop((first, third));
    (1..=3).for_each(|number| volumes.remove(vm(number)).unwrap());
    assert_eq!(volumes.problem(), None);
}
