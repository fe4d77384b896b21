//! Numbers on two disks, from which a test can tell whether the disks show one instant, and which.
//!
//! Odd numbers go to the second disk. Each takes the next block of a ring.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use super::Vm;

/// Numbers that the two rings hold together.
const RING: u64 = 512;

/// A number, and the Unix time in milliseconds just before it was written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub number: u64,
    pub at_ms: u64,
}

/// The disk and the offset of a number.
fn place(number: u64) -> (usize, u64) {
    (usize::from(number % 2 == 1), (32 << 20) + number % RING / 2 * 8192)
}

fn entries(disks: &[File; 2]) -> Vec<Entry> {
    let entry = |slot| {
        let ((disk, offset), mut words) = (place(slot), [[0; 8]; 2]);
        disks[disk].read_exact_at(words.as_flattened_mut(), offset).unwrap();
        Entry { number: u64::from_le_bytes(words[0]), at_ms: u64::from_le_bytes(words[1]) }
    };
    (0..RING).map(entry).collect()
}

/// The last entry on these disks. Panics unless they also have all that came before it.
#[track_caller]
pub fn read_ledger(paths: &[String; 2]) -> Entry {
    let mut entries = entries(&paths.each_ref().map(|path| File::open(path).unwrap()));
    entries.sort_unstable_by(|one, other| other.cmp(one));
    for (back, entry) in (0..).zip(&entries) {
        assert_eq!(entry.number, entries[0].number.saturating_sub(back), "{paths:?} show no instant");
    }
    entries[0]
}

impl Vm {
    /// Continues the numbers on the guest's own disk and on the one at `path`, and never returns.
    pub(super) fn count(&self, path: &str) {
        let disks = [self.locate("/-").0, self.locate(&format!("{path}/-")).0];
        let last = entries(&disks.map(|disk| self.file(&disk.backing))).into_iter().max().unwrap();
        for number in last.number + 1..u64::MAX {
            let _running = loop {
                thread::sleep(Duration::from_millis(1));
                drop(self.admit());
                if let Some(state) = Some(self.control.lock().unwrap()).filter(|state| !state.is_paused) {
                    break state;
                }
            };
            let (at_ms, (disk, offset)) = (UNIX_EPOCH.elapsed().unwrap().as_millis(), place(number));
            let words = [number, at_ms.try_into().unwrap()].map(u64::to_le_bytes);
            self.write(disks[disk], words.as_flattened(), offset).unwrap();
        }
    }
}
