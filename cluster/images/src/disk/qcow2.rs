//! Expands disks in QEMU's format qcow2, versions 2 and 3 (QEMU, docs/interop/qcow2.txt).

use std::io::Read;

use flate2::read::DeflateDecoder;
use ruzstd::decoding::StreamingDecoder;

use super::DiskError;
use super::fields::Fields;
use crate::spool::{Region, Spool};

pub const MAGIC: &[u8] = b"QFI\xfb";
/// Largest disk in bytes. Most of it may be empty.
const DISK_MAX: u64 = 2 << 40;
/// Largest first-level table in bytes, as in QEMU.
const TABLE_MAX: u64 = 32 << 20;
/// The bits of a table entry that hold a position.
const POSITION: u64 = 0x00ff_ffff_ffff_fe00;
/// Marks a compressed cluster.
const COMPRESSED: u64 = 1 << 62;
/// Marks a cluster of zeros.
const ZEROS: u64 = 1;

/// Incompatible features that are not supported: their bits and meanings. Two are supported: bit 3 (another
/// compression), and bit 0 (wrong reference counts), because the counts are not read.
const UNSUPPORTED: [(u64, &str); 4] = [
    (1 << 1, "is marked as damaged"),
    (1 << 2, "keeps its data in another file"),
    (1 << 4, "has extended table entries"),
    (!0x1f, "has features that are not known"),
];

/// How clusters are compressed.
#[derive(Clone, Copy)]
enum Compression {
    Deflate,
    Zstd,
}

/// Returns the contents of the disk. Empty clusters take no space.
///
/// # Errors
/// The disk is incomplete, damaged, or has features that are not supported.
pub fn expand(source: Region, spool: &mut Spool) -> Result<Region, DiskError> {
    let mut head = [0; 112];
    read(spool, source, 0, &mut head)?;
    let head = Fields(&head);
    let (version, cluster_bits, size) = (head.be32(4), head.be32(20), head.be64(24));
    if !(2..=3).contains(&version) {
        return Err(DiskError::Qcow2("has an unknown version"));
    }
    if head.be64(8) != 0 {
        return Err(DiskError::Qcow2("has only what differs from its backing file"));
    }
    if head.be32(32) != 0 {
        return Err(DiskError::Qcow2("is encrypted"));
    }
    let features = if version == 3 { head.be64(72) } else { 0 };
    if let Some((_, what)) = UNSUPPORTED.iter().find(|(bits, _)| features & bits != 0) {
        return Err(DiskError::Qcow2(what));
    }
    let compression = match (features & 1 << 3 != 0).then(|| head.0.get(104).copied()).flatten() {
        None | Some(0) => Compression::Deflate,
        Some(1) => Compression::Zstd,
        Some(_) => return Err(DiskError::Qcow2("has an unknown compression")),
    };
    if !(9..=21).contains(&cluster_bits) || size > DISK_MAX {
        return Err(DiskError::damaged("its qcow2 header has sizes that are out of range"));
    }
    let cluster = 1_u64 << cluster_bits;
    let per_table = cluster / 8;
    let tables = size.div_ceil(cluster.saturating_mul(per_table));
    let place = source.part(head.be64(40), tables.saturating_mul(8));
    let place = place.ok_or_else(|| DiskError::damaged("its first-level table is missing"))?;
    let tables = spool.bytes(place, TABLE_MAX, "bytes of a first-level table")?;

    let disk = spool.hollow(size)?;
    let mut from =
        Clusters { source, cluster_bits, compression, table: zeros(cluster), data: zeros(cluster) };
    let mut at = 0_u64;
    for table in tables.as_chunks::<8>().0 {
        let position = Fields(table).be64(0) & POSITION;
        if position != 0 {
            from.copy(spool, position, disk, at)?;
        }
        at = at.saturating_add(cluster.saturating_mul(per_table));
    }
    Ok(disk)
}

fn zeros(length: u64) -> Vec<u8> {
    vec![0; usize::try_from(length).unwrap_or(0)]
}

/// Fills `buffer`. The last cluster may be incomplete in the file.
fn read(spool: &Spool, source: Region, at: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
    let left = source.length.checked_sub(at).filter(|left| *left > 0);
    let left = left.ok_or_else(|| DiskError::damaged("a part of the qcow2 file is missing"))?;
    let there = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
    let (there, missing) = buffer.split_at_mut(there);
    missing.fill(0);
    Ok(spool.read(source, at, there)?)
}

struct Clusters {
    source: Region,
    cluster_bits: u32,
    compression: Compression,
    table: Vec<u8>,
    data: Vec<u8>,
}

impl Clusters {
    /// Copies the clusters of a second-level table to the disk from `at` on.
    fn copy(&mut self, spool: &mut Spool, table: u64, disk: Region, mut at: u64) -> Result<(), DiskError> {
        read(spool, self.source, table, &mut self.table)?;
        let table = std::mem::take(&mut self.table);
        for entry in table.as_chunks::<8>().0 {
            let Some(left) = disk.length.checked_sub(at).filter(|left| *left > 0) else { break };
            let entry = Fields(entry).be64(0);
            let is_there = if entry & COMPRESSED != 0 {
                self.unpack(spool, entry)?;
                true
            } else {
                let position = entry & POSITION;
                let is_there = position != 0 && entry & ZEROS == 0;
                if is_there {
                    read(spool, self.source, position, &mut self.data)?;
                }
                is_there
            };
            let length = self.data.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            if let Some(data) = self.data.get(..length).filter(|_| is_there) {
                spool.fill(disk, at, data)?;
            }
            at = at.saturating_add(1 << self.cluster_bits);
        }
        self.table = table;
        Ok(())
    }

    /// Decompresses a cluster. The entry has its position, and behind that the number of further sectors.
    fn unpack(&mut self, spool: &Spool, entry: u64) -> Result<(), DiskError> {
        let bits = 70_u32.saturating_sub(self.cluster_bits);
        let position = entry & ((1 << bits) - 1);
        let sectors = ((entry & (COMPRESSED - 1)) >> bits) + 1;
        let mut packed = zeros(sectors * 512 - position % 512);
        read(spool, self.source, position, &mut packed)?;
        let done = match self.compression {
            Compression::Deflate => DeflateDecoder::new(packed.as_slice()).read_exact(&mut self.data),
            Compression::Zstd => StreamingDecoder::new(packed.as_slice())
                .map_err(std::io::Error::other)
                .and_then(|mut decoder| decoder.read_exact(&mut self.data)),
        };
        done.map_err(|error| DiskError::damaged(format!("cannot decompress a cluster: {error}")))
    }
}
