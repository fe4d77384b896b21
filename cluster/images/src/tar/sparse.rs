//! Finds the parts of sparse files in an archive.

use blixard_tar::header::{BLOCK, Header, SPARSE_MAP, SPARSE_SIZE};
use blixard_tar::sparse::{Map, Records};

use super::{Archive, BLOCK_BYTES, EntryKind, TarError};
use crate::spool::{Region, Spool};

/// Parts of a sparse file with their positions in it, in order.
pub type Parts = Vec<(u64, Region)>;

/// Most parts of one file. The list is in memory.
const PARTS_MAX: usize = 200_000;
const WRONG: &str = "an invalid list of the parts of a sparse file";

impl Archive {
    /// Reads a sparse file with pax records whose stored contents, with the list if it is inside, have `size`
    /// bytes.
    pub(super) fn pax_sparse(
        &mut self,
        spool: &Spool,
        records: &Records,
        size: u64,
    ) -> Result<EntryKind, TarError> {
        let (contents, length) = (self.contents(size)?, records.length.unwrap_or(0));
        if records.major != Some(1) {
            return self.parts(&records.map, length, contents, 0);
        }
        let (mut map, mut position, mut block) = (Map::default(), 0, [0; BLOCK]);
        loop {
            spool.read(contents, position, &mut block).map_err(|_| self.damaged(WRONG))?;
            position += BLOCK_BYTES;
            if !map.add_lines(&block, PARTS_MAX).map_err(|_| self.damaged(WRONG))? {
                return self.parts(&map, length, contents, position);
            }
        }
    }

    /// Reads a sparse file of the old format. Its list begins in the header, and continues in blocks behind
    /// it.
    pub(super) fn old_sparse(
        &mut self,
        spool: &Spool,
        header: &Header,
        size: u64,
    ) -> Result<EntryKind, TarError> {
        let length = header.number(SPARSE_SIZE).ok_or_else(|| self.damaged(WRONG))?;
        let mut map = Map::default();
        let mut continues = map.add_old(header.bytes(SPARSE_MAP), PARTS_MAX);
        while continues.map_err(|_| self.damaged(WRONG))? {
            if self.position + BLOCK_BYTES > self.region.length {
                return Err(self.damaged(WRONG));
            }
            continues = map.add_old(&self.block(spool)?, PARTS_MAX);
            self.position += BLOCK_BYTES;
        }
        let contents = self.contents(size)?;
        self.parts(&map, length, contents, 0)
    }

    /// Cuts the stored contents into their parts, of which the first begins at `from`.
    fn parts(&self, map: &Map, length: u64, contents: Region, mut from: u64) -> Result<EntryKind, TarError> {
        let mut parts = vec![];
        for (at, count) in map.parts(length).map_err(|_| self.damaged(WRONG))? {
            if count > 0 {
                parts.push((at, contents.part(from, count).ok_or_else(|| self.damaged(WRONG))?));
            }
            from += count;
        }
        Ok(EntryKind::Sparse(length, parts))
    }
}
