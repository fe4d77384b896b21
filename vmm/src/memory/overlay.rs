//! The parts of a memory file that have data, mapped privately over anonymous memory.
//!
//! The kernel copies a page of a file that the guest writes to into a small page. So only the blocks of 2 MiB
//! that have data are mapped, and the rest of memory gets huge pages like that of a VM that boots.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::pages::{Extent, Pages};
use super::sparse;
use crate::virtio::device::GuestMemory;

/// Pages of a block, which has the size of a huge page.
pub const BLOCK_PAGES: u32 = 512;
const BLOCK_BYTES: u64 = BLOCK_PAGES as u64 * 4096;
/// Most mappings at first. Each takes time, and `vm.max_map_count` limits their number.
const RUNS_MAX: usize = 1024;

/// The blocks of guest memory that are mapped from a file.
#[derive(Default)]
pub struct Overlay {
    blocks: Pages,
    /// Pages of guest memory. The last block may be a partial one.
    pages: u32,
}

impl Overlay {
    /// Maps the blocks of `file` that have data over `memory`, which is zero.
    ///
    /// # Errors
    /// The file cannot be searched or mapped.
    pub fn new(memory: &GuestMemory, file: &File) -> io::Result<Self> {
        let size = sparse::size(memory);
        let (mut blocks, mut at) = (Pages::new(size.div_ceil(BLOCK_BYTES)), 0);
        while let Some(data) = sparse::next_data(file, at)?.filter(|data| *data < size) {
            let block = data / BLOCK_BYTES;
            blocks.add((u32::try_from(block).map_err(io::Error::other)?, 1));
            at = (block + 1) * BLOCK_BYTES;
        }
        for (first, count) in blocks.merged(RUNS_MAX) {
            blocks.add((first, count));
            map_over(memory, file, u64::from(first) * BLOCK_BYTES, u64::from(first + count) * BLOCK_BYTES)?;
        }
        Ok(Self { blocks, pages: u32::try_from(size / 4096).map_err(io::Error::other)? })
    }

    /// The mapped pages, in ascending order.
    pub fn extents(&self) -> impl Iterator<Item = Extent> {
        self.blocks.runs().map(|(first, count)| {
            let first = first * BLOCK_PAGES;
            (first, (count * BLOCK_PAGES).min(self.pages - first))
        })
    }

    /// The first whole block from `from` on that is mapped.
    pub(super) fn next_block(&self, from: u32) -> Option<u32> {
        (from..self.pages / BLOCK_PAGES).find(|block| self.blocks.contains((*block).into()))
    }

    /// The mapped blocks.
    pub(super) fn blocks(&self) -> &Pages {
        &self.blocks
    }

    /// Notes that a block is anonymous memory again.
    pub(super) fn remove(&mut self, block: u32) {
        self.blocks.remove(&[(block, 1)]);
    }
}

/// Maps bytes `from` to `to` of a memory file privately over their place in guest memory. While the guest has
/// a state, both must have the same content.
pub(super) fn map_over(memory: &GuestMemory, file: &File, from: u64, to: u64) -> io::Result<()> {
    let mut start = 0;
    for region in memory.iter() {
        let end = start + region.len();
        let (first, behind) = (from.clamp(start, end), to.clamp(start, end));
        let number = |bytes: u64| usize::try_from(bytes).map_err(io::Error::other);
        let (skip, length) = (number(first - start)?, number(behind - first)?);
        start = end;
        if length == 0 {
            continue;
        }
        let offset = libc::off_t::try_from(first).map_err(io::Error::other)?;
        let address = region.get_mmap().as_ptr().wrapping_add(skip);
        // SAFETY: the range is a part of the region's mapping, to which no Rust reference exists. The new
        // mapping has the same protection, so everything that uses it by address stays valid. The kernel
        // notifies KVM.
        let mapped = unsafe {
            libc::mmap(
                address.cast(),
                length,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_FIXED | libc::MAP_NORESERVE,
                file.as_raw_fd(),
                offset,
            )
        };
        if mapped == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::layout::{MIB, address_of_page};

    fn laid(mib: u32, pages: &[u32]) -> Vec<Extent> {
        let memory = crate::memory::create(mib).unwrap();
        let file = crate::memory::memory_file(u64::from(mib) * MIB, false).unwrap();
        pages
            .iter()
            .for_each(|page| file.write_all_at(&page.to_le_bytes(), u64::from(*page) * 4096).unwrap());
        let overlay = Overlay::new(&memory, &file).unwrap();
        for page in pages {
            assert_eq!(memory.read_obj::<u32>(GuestAddress(address_of_page(*page))).unwrap(), *page);
        }
        overlay.extents().collect()
    }

    #[test]
    fn only_blocks_with_data_are_mapped_also_across_regions_and_at_an_odd_end() {
        let low = 3 * 1024 * 256;
        let extents = laid(3 * 1024 + 7, &[1, 1023, 2048, low - 1, low, low + 7 * 256 - 1]);
        assert_eq!(extents, [(0, 1024), (2048, 512), (low - 512, 1024), (low + 1536, 256)]);
    }

    #[test]
    fn scattered_data_takes_a_bounded_number_of_mappings() {
        let pages: Vec<u32> = (0..1100).map(|block| 2 * block * BLOCK_PAGES + 1).collect();
        assert!(laid(4400, &pages).len() <= RUNS_MAX);
    }
}
