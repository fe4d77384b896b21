//! The guest's raw data on its disks, and the VMM's record of what was written.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use blixard_vmm_api::changes::{Changes, RUNS_MAX, SEGMENT_BYTES};
use blixard_vmm_api::config::DiskConfig;
use blixard_vmm_api::snapshot::DISK_PIECE;

use super::Vm;

const MIB: u64 = 1 << 20;

/// What was written to one disk since the agent last asked.
#[derive(Default)]
pub struct Written {
    pieces: BTreeSet<u32>,
    segments: BTreeSet<u32>,
    token: u64,
}

pub type Disks = BTreeMap<String, Written>;

impl Written {
    pub fn add(&mut self, offset: u64, length: u64) {
        let numbers =
            |size| (offset / size..(offset + length).div_ceil(size)).map(|it| u32::try_from(it).unwrap());
        self.pieces.extend(numbers(DISK_PIECE));
        self.segments.extend(numbers(SEGMENT_BYTES));
    }

    pub fn take_pieces(&mut self) -> Vec<(u32, u32)> {
        take_runs(&mut self.pieces)
    }

    pub fn has_pieces(&self) -> bool {
        !self.pieces.is_empty()
    }

    pub fn take_changes(&mut self, token: u64) -> Changes {
        Changes { after: std::mem::replace(&mut self.token, token), runs: take_runs(&mut self.segments) }
    }
}

fn take_runs(numbers: &mut BTreeSet<u32>) -> Vec<(u32, u32)> {
    let mut runs: Vec<(u32, u32)> = vec![];
    while runs.len() < RUNS_MAX
        && let Some(first) = numbers.pop_first()
    {
        runs.push((first, (1..).find(|count| !numbers.remove(&(first + count))).unwrap()));
    }
    runs
}

/// The last step of `SplitMix64`.
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

impl Vm {
    /// The disk that is mounted at `path`, and the offsets of the MiBs in a range of it.
    fn range(&self, [path, offset, length]: [&str; 3]) -> Result<(&DiskConfig, Vec<u64>), &'static str> {
        let disk = self.locate(&format!("{}/-", path.trim_end_matches('/'))).0;
        let (Ok(offset), Ok(length)) = (offset.parse::<u64>(), length.parse::<u64>()) else {
            return Err("offset and length must be numbers");
        };
        if (offset + length) * MIB > self.file(&disk.backing).metadata().unwrap().len() {
            return Err("the range is not on the disk");
        }
        Ok((disk, (offset..offset + length).map(|mib| mib * MIB).collect()))
    }

    /// Writes data that cannot be compressed, and that depends on the seed and the offset.
    pub(super) fn fill(&self, range: [&str; 3], seed: &str) -> Result<(), &'static str> {
        let (disk, offsets) = self.range(range)?;
        if disk.read_only || offsets.first() == Some(&0) {
            return Err("the disk is read-only, or the range has the guest's files");
        }
        let seed = seed.bytes().fold(1, |hash, byte| mix(hash ^ u64::from(byte)));
        let mut bytes = vec![0; 1 << 20];
        for offset in offsets {
            for (at, word) in (offset..).zip(bytes.as_chunks_mut().0) {
                *word = mix(seed.wrapping_add(at)).to_le_bytes();
            }
            drop(self.admit());
            // The VM cannot be paused during a write.
            let _running = loop {
                if let Some(state) = Some(self.control.lock().unwrap()).filter(|state| !state.is_paused) {
                    break state;
                }
                thread::sleep(Duration::from_millis(1));
            };
            self.write(disk, &bytes, offset).map_err(|_| "cannot write to the disk")?;
        }
        Ok(())
    }

    /// Writes a counter to one block after the other of its own disk, also just before a pause. The word
    /// `/count` has the newest value.
    pub(super) fn keep_writing(&self) {
        let disk = self.locate("/-").0;
        let file = self.file(&disk.backing);
        let place = |count: u64| 8 * MIB + count % 4096 * 4096;
        loop {
            thread::sleep(Duration::from_micros(500));
            drop(self.admit());
            let state = self.control.lock().unwrap();
            if state.is_paused {
                continue;
            }
            let count: u64 = self.get("/count").map_or(0, |word| word.parse().unwrap());
            let mut found = [0; 8];
            file.read_exact_at(&mut found, place(count)).unwrap();
            if count > 0 && found != count.to_le_bytes() {
                self.put("/lost", &count.to_string()).unwrap();
            }
            self.put("/count", &(count + 1).to_string()).unwrap();
            self.write(disk, &(count + 1).to_le_bytes(), place(count + 1)).unwrap();
        }
    }

    pub(super) fn digest(&self, range: [&str; 3]) -> Result<String, &'static str> {
        let (disk, offsets) = self.range(range)?;
        let (file, mut bytes, mut hash) = (self.file(&disk.backing), vec![0; 1 << 20], 1_u64);
        for offset in offsets {
            file.read_exact_at(&mut bytes, offset).unwrap();
            hash = bytes.as_chunks().0.iter().fold(hash, |hash, word| mix(hash ^ u64::from_le_bytes(*word)));
        }
        Ok(format!("{hash:016x}"))
    }

    /// The changes for the exit record. It lacks a disk with too many runs.
    pub(super) fn last_changes(&self, disks: &mut Disks) -> BTreeMap<String, Changes> {
        let rest =
            |disk: &DiskConfig| (disk.id.clone(), disks.entry(disk.id.clone()).or_default().take_changes(0));
        let all = self.config.disks.iter().filter(|disk| !disk.read_only).map(rest);
        all.filter(|(_, changes)| changes.runs.len() < RUNS_MAX).collect()
    }
}
