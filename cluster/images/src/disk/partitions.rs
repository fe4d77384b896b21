//! Finds the partitions of a disk: GPT (UEFI specification, section 5.3) or MBR, or none at all.

use super::DiskError;
use super::fields::Fields;
use crate::spool::{Region, Spool};

const SECTOR: u64 = 512;
/// Most partitions that are looked at. The usual table has room for as many.
const PARTITIONS_MAX: usize = 128;
/// Partition types of an MBR that contain further partitions.
const EXTENDED: [u8; 3] = [0x05, 0x0f, 0x85];

/// Returns the partitions in the order of the table. A disk without a table is one partition.
///
/// # Errors
/// The disk cannot be read, or lacks a partition.
pub fn find(disk: Region, spool: &Spool) -> Result<Vec<Region>, DiskError> {
    let mut head = vec![0; 1024];
    if disk.length < 1024 {
        return Ok(vec![disk]);
    }
    spool.read(disk, 0, &mut head)?;
    let head = Fields(&head);
    if head.has(512, b"EFI PART") {
        return gpt(disk, spool, &head);
    }
    // The boot sector of a file system has the same mark, but no valid table.
    let entries = head.0.get(446..510).unwrap_or_default();
    let is_table =
        entries.as_chunks::<16>().0.iter().all(|entry| entry.first().is_some_and(|flag| flag & 0x7f == 0));
    let known = if head.has(510, b"\x55\xaa") && is_table { mbr(disk, spool, entries)? } else { vec![] };
    Ok(if known.is_empty() { vec![disk] } else { known })
}

fn gpt(disk: Region, spool: &Spool, head: &Fields<'_>) -> Result<Vec<Region>, DiskError> {
    let (table, count, size) = (head.u64(584), u64::from(head.u32(592)), u64::from(head.u32(596)));
    if !(128..=4096).contains(&size) {
        return Err(DiskError::damaged("the partition table has entries of an invalid size"));
    }
    let place = disk.part(table.saturating_mul(SECTOR), count.min(PARTITIONS_MAX as u64) * size);
    let place = place.ok_or_else(|| DiskError::damaged("the partition table is missing"))?;
    let table = spool.bytes(place, PARTITIONS_MAX as u64 * 4096, "bytes of partition table")?;
    let mut found = vec![];
    for entry in table.chunks_exact(usize::try_from(size).unwrap_or(128)) {
        let entry = Fields(entry);
        let (first, last) = (entry.u64(32), entry.u64(40));
        let is_used = !entry.has(0, &[0; 16]) && first <= last;
        found.extend(is_used.then(|| sectors(disk, first, (last - first).saturating_add(1))));
    }
    complete(found)
}

/// Refuses a disk that ends before one of its partitions begins, because that may be the one with `/boot`. A
/// table that has no partition inside the disk is probably no table.
fn complete(found: Vec<Option<Region>>) -> Result<Vec<Region>, DiskError> {
    if found.iter().all(Option::is_none) {
        return Ok(vec![]);
    }
    found.into_iter().collect::<Option<_>>().ok_or_else(|| DiskError::damaged("a partition is missing"))
}

/// Reads a table of an MBR. An extended partition begins with a table of its own, whose second entry leads to
/// the next one.
fn mbr(disk: Region, spool: &Spool, entries: &[u8]) -> Result<Vec<Region>, DiskError> {
    let mut found = vec![];
    for entry in entries.as_chunks::<16>().0 {
        let kind = entry.get(4).copied().unwrap_or(0);
        let entry = Fields(entry);
        let (first, count) = (u64::from(entry.u32(8)), u64::from(entry.u32(12)));
        if count == 0 || kind == 0 {
            continue;
        }
        if !EXTENDED.contains(&kind) {
            found.push(sectors(disk, first, count));
            continue;
        }
        let (base, mut next) = (first, first);
        for _ in 0..PARTITIONS_MAX {
            let mut table = [0; 512];
            let Some(place) = disk.part(next.saturating_mul(SECTOR), SECTOR) else {
                found.push(None);
                break;
            };
            spool.read(place, 0, &mut table)?;
            let table = Fields(&table);
            let (first, count) = (next.saturating_add(table.u32(454).into()), u64::from(table.u32(458)));
            found.extend((count > 0).then(|| sectors(disk, first, count)));
            if !table.has(510, b"\x55\xaa") || table.u32(470) == 0 {
                break;
            }
            next = base.saturating_add(table.u32(470).into());
        }
    }
    found.truncate(PARTITIONS_MAX);
    complete(found)
}

/// Returns a partition. If the copy of the disk is truncated, the partition ends with it.
fn sectors(disk: Region, first: u64, count: u64) -> Option<Region> {
    let start = first.checked_mul(SECTOR)?;
    let length = count.checked_mul(SECTOR)?.min(disk.length.checked_sub(start)?);
    disk.part(start, length).filter(|region| region.length > 0)
}
