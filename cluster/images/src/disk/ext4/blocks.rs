//! Finds the contents of a file: by extents, or by the lists of blocks of ext2 and ext3.

use super::{Ext4, Inode};
use crate::disk::DiskError;
use crate::disk::fields::Fields;
use crate::spool::{Region, Spool};

/// The file has extents.
const EXTENTS: u32 = 0x8_0000;
/// Marks a node of the tree of extents.
const EXTENT_NODE: u16 = 0xf30a;
/// Most levels of this tree.
const DEPTH_MAX: u16 = 5;
/// Longest extent in blocks. More marks one that was reserved and never written.
const WRITTEN_MAX: u16 = 1 << 15;
/// Most parts of one file that are not next to each other on the disk.
const PARTS_MAX: usize = 1 << 20;

/// Blocks that are next to each other in the file and on the disk.
struct Run {
    in_file: u64,
    on_disk: u64,
    count: u64,
}

#[derive(Default)]
struct Runs(Vec<Run>);

impl Runs {
    /// Adds blocks behind all earlier ones.
    fn add(&mut self, run: Run) -> Result<(), DiskError> {
        if let Some(last) = self.0.last_mut() {
            let end = last.in_file.saturating_add(last.count);
            if run.in_file == end && run.on_disk == last.on_disk.saturating_add(last.count) {
                last.count = last.count.saturating_add(run.count);
                return Ok(());
            }
            if run.in_file < end || self.0.len() >= PARTS_MAX {
                return Err(DiskError::damaged("a file has overlapping, unsorted or too many parts"));
            }
        }
        self.0.push(run);
        Ok(())
    }
}

impl Ext4 {
    /// Returns the parts of a file with their positions in it. The gaps between them are zeros.
    pub(super) fn parts(&mut self, spool: &Spool, inode: &Inode) -> Result<Vec<(u64, Region)>, DiskError> {
        let (map, length) = (inode.map(), inode.length());
        let mut runs = Runs::default();
        if inode.fields().u32(0x20) & EXTENTS != 0 {
            self.add_extents(spool, map, DEPTH_MAX, &mut runs)?;
        } else {
            let (mut next, end) = (0, length.div_ceil(self.block_bytes));
            let (direct, indirect) = map.split_at(map.len().min(48));
            self.add_blocks(spool, direct, 0, (&mut next, end), &mut runs)?;
            for (level, number) in (1..).zip(indirect.as_chunks::<4>().0) {
                self.add_blocks(spool, number, level, (&mut next, end), &mut runs)?;
            }
        }
        let mut parts = vec![];
        for run in runs.0 {
            let at = run.in_file.saturating_mul(self.block_bytes);
            let Some(left) = length.checked_sub(at).filter(|left| *left > 0) else { break };
            let bytes = run.count.saturating_mul(self.block_bytes).min(left);
            let place =
                run.on_disk.checked_mul(self.block_bytes).and_then(|from| self.place.part(from, bytes));
            let missing =
                || DiskError::damaged(format!("contents of file number {} are missing", inode.number));
            parts.push((at, place.ok_or_else(missing)?));
        }
        Ok(parts)
    }

    fn add_extents(
        &mut self,
        spool: &Spool,
        node: &[u8],
        depth_max: u16,
        runs: &mut Runs,
    ) -> Result<(), DiskError> {
        let head = Fields(node);
        let (count, depth) = (usize::from(head.u16(2)), head.u16(6));
        if head.u16(0) != EXTENT_NODE || depth > depth_max {
            return Err(DiskError::damaged("a file has an invalid list of extents"));
        }
        for entry in node.get(12..).unwrap_or_default().as_chunks::<12>().0.iter().take(count) {
            let entry = Fields(entry);
            if depth > 0 {
                let child = self.block(spool, u64::from(entry.u16(8)) << 32 | u64::from(entry.u32(4)))?;
                self.add_extents(spool, &child, depth - 1, runs)?;
            } else if (1..=WRITTEN_MAX).contains(&entry.u16(4)) {
                runs.add(Run {
                    in_file: entry.u32(0).into(),
                    on_disk: u64::from(entry.u16(6)) << 32 | u64::from(entry.u32(8)),
                    count: entry.u16(4).into(),
                })?;
            }
        }
        Ok(())
    }

    /// Adds the blocks of a list. Above level 0 the list has the numbers of blocks with further lists. `next`
    /// is the next block of the file, which has `end` blocks.
    fn add_blocks(
        &mut self,
        spool: &Spool,
        numbers: &[u8],
        level: u32,
        (next, end): (&mut u64, u64),
        runs: &mut Runs,
    ) -> Result<(), DiskError> {
        let span = (self.block_bytes / 4).saturating_pow(level);
        for number in numbers.as_chunks::<4>().0 {
            if *next >= end {
                break;
            }
            match u64::from(Fields(number).u32(0)) {
                0 => *next = next.saturating_add(span),
                number if level == 0 => {
                    runs.add(Run { in_file: *next, on_disk: number, count: 1 })?;
                    *next = next.saturating_add(1);
                }
                number => {
                    let list = self.block(spool, number)?;
                    self.add_blocks(spool, &list, level - 1, (&mut *next, end), runs)?;
                }
            }
        }
        Ok(())
    }
}
