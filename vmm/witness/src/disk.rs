//! Checks that flushed blocks read back. All I/O is direct, so the guest's cache answers nothing.
//!
//! Writes are numbered from 1, and their number decides their block. So the number of the last one tells what
//! the whole file must have, also to a process after a new boot.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use blixard_witness::{Check, Outcomes};

use crate::pattern::{PAGE_BYTES, Page, Pages, Stamp};
use crate::tally::{self, Checked, Tally};

const FILE: &str = "blocks";
/// 8 MiB.
const BLOCKS: u16 = 2048;
/// Hosts track changes in pieces of 64 KiB. If the next write went to the same piece, it would hide a miss.
const STRIDE: u64 = 17;
pub const SUBJECT: &str = "blocks";

pub struct Disk {
    file: File,
    life: u64,
    /// The number of the last write that was flushed.
    pub flushed: u64,
    /// It writes no more.
    pub is_closed: bool,
    /// A copy of the file. The device writes it, and the host must track that apart from the vCPUs' writes.
    copy: Pages,
    buffer: Pages,
}

/// The content that the write with this number replaces.
fn replaced_by(life: u64, number: u64) -> Stamp {
    let place = number.wrapping_mul(STRIDE) % u64::from(BLOCKS);
    Stamp { mark: *b"WITNESSD", life, place, version: number.saturating_sub(BLOCKS.into()) }
}

fn offset(stamp: Stamp) -> u64 {
    stamp.place * PAGE_BYTES as u64
}

fn page(pages: &mut Pages, place: u64) -> io::Result<&mut Page> {
    let page = usize::try_from(place).ok().and_then(|index| pages.all().get_mut(index));
    page.ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

impl Disk {
    /// Creates and fills the file. Fails with `AlreadyExists` after a new boot.
    pub fn create(folder: &Path, life: u64) -> io::Result<Self> {
        let mut disk = Self::open(OpenOptions::new().create_new(true), folder, life, 0)?;
        for stamp in disk.stamps() {
            stamp.fill(page(&mut disk.copy, stamp.place)?);
        }
        disk.file.write_all_at(disk.copy.all().as_flattened(), 0)?;
        disk.file.sync_all()?;
        File::open(folder)?.sync_all()?;
        Ok(disk)
    }

    fn open(options: &mut OpenOptions, folder: &Path, life: u64, flushed: u64) -> io::Result<Self> {
        let file = options.read(true).write(true).custom_flags(libc::O_DIRECT).open(folder.join(FILE))?;
        let (copy, buffer) = (Pages::new(BLOCKS.into()), Pages::new(1));
        Ok(Self { file, life, flushed, is_closed: false, copy, buffer })
    }

    /// What the blocks must have.
    fn stamps(&self) -> impl Iterator<Item = Stamp> + use<> {
        let (life, flushed) = (self.life, self.flushed);
        (1..=BLOCKS).map(move |ahead| replaced_by(life, flushed.saturating_add(ahead.into())))
    }

    /// Verifies the next block, and replaces it.
    pub fn advance(&mut self) -> Checked {
        if self.is_closed {
            return Ok(0);
        }
        let old = replaced_by(self.life, self.flushed + 1);
        let new = Stamp { version: self.flushed + 1, ..old };
        let mut replace = || -> io::Result<Checked> {
            let buffer = page(&mut self.buffer, 0)?;
            self.file.read_exact_at(buffer, offset(old))?;
            let was_right = old.verify(buffer);
            new.fill(buffer);
            self.file.write_all_at(buffer, offset(new))?;
            self.file.sync_data()?;
            self.flushed += 1;
            self.file.read_exact_at(page(&mut self.copy, new.place)?, offset(new))?;
            Ok(was_right.and(self.settle(new)?).map(|()| 1))
        };
        replace().map_err(|error| error.to_string())?
    }

    /// Verifies a block that was just read. A wrong one is written again, so that it counts only once.
    fn settle(&mut self, stamp: Stamp) -> io::Result<Result<(), String>> {
        let copy = page(&mut self.copy, stamp.place)?;
        let result = stamp.verify(copy);
        if result.is_err() {
            stamp.fill(copy);
            self.file.write_all_at(copy, offset(stamp))?;
        }
        Ok(result)
    }

    /// Verifies what the device has written to memory.
    pub fn verify_copy(&mut self) -> Checked {
        for stamp in self.stamps() {
            let copy = page(&mut self.copy, stamp.place).map_err(|error| error.to_string())?;
            stamp.verify(copy).map_err(|fault| format!("of those that the disk has written, {fault}"))?;
        }
        Ok(BLOCKS.into())
    }

    /// Reads and verifies all blocks.
    pub fn verify(&mut self) -> Checked {
        self.file.read_exact_at(self.copy.all().as_flattened_mut(), 0).map_err(|error| error.to_string())?;
        let mut result = Ok(());
        for stamp in self.stamps() {
            result = result.and(self.settle(stamp).unwrap_or_else(|error| Err(error.to_string())));
        }
        result.map(|()| BLOCKS.into())
    }
}

/// Verifies the file of an earlier process.
pub fn read_back(folder: &Path, life: u64, flushed: u64) -> Outcomes {
    let disk = Disk::open(&mut OpenOptions::new(), folder, life, flushed);
    let blocks = Tally::new(Check::Disk, SUBJECT);
    blocks.count(disk.map_err(|error| error.to_string()).and_then(|mut disk| disk.verify()));
    tally::take(&[&blocks])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_block_is_found_before_it_is_overwritten_and_the_file_wraps_around() {
        let folder = tempfile::tempdir().unwrap();
        let mut disk = Disk::create(folder.path(), 7).unwrap();
        // As if all but the last writes of the first pass had been made.
        disk.flushed = u64::from(BLOCKS) - 2;
        assert_eq!(disk.verify().unwrap_err(), "number 17 has version 0 instead of 1");
        disk.file.write_all_at(Pages::new(1).all().as_flattened(), 34 * 4096).unwrap();
        let results: Vec<Checked> = (0..5).map(|_| disk.advance()).collect();
        assert_eq!(results, [Ok(1), Ok(1), Ok(1), Err("number 34 has only zeros".into()), Ok(1)]);
        assert_eq!((disk.verify_copy(), disk.verify()), (Ok(2048), Ok(2048)));
    }
}
