//! Brings one disk to the last cut of a journal that nobody will open again.

use std::io;

use crate::blocks;
use crate::disk::{Disk, nth};
use crate::head::{Head, RECORDS};

/// Applies what the disk with this name lacks of the last cut. Returns whether it then shows that cut.
///
/// It does not change the journal, so it can be repeated, also for the other disks.
///
/// # Errors
/// An I/O error.
pub fn salvage(journal: &dyn Disk, name: &str, disk: &dyn Disk) -> io::Result<bool> {
    let head = Head::load(journal)?;
    if !head.cut.is_some_and(|cut| cut.disks.contains_key(name)) {
        return Ok(false);
    }
    let Some(pending) = head.pending else { return Ok(true) };
    let records = RECORDS..RECORDS.saturating_add(pending.bytes);
    match blocks::replay(journal, records.clone(), |_| Ok(())) {
        Ok(crc) if crc == pending.crc => {}
        Err(it) if !matches!(it.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
            return Err(it);
        }
        _ => return Ok(false),
    }
    blocks::replay(journal, records, |record| {
        if nth(&pending.disks, record.disk)? == name { record.apply(disk) } else { Ok(()) }
    })?;
    disk.flush().map(|()| true)
}
