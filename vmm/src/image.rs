//! Places kernel and initramfs in guest memory. Files are read, or mapped for VMs that share equal pages
//! (`memory.merge`).
//!
//! ```text
//!   guest memory   │ memory │ kernel file, private │ memory │ initramfs file, private │ memory │
//!                           └── what the guest writes is its own page, the file does not change
//! ```
//!
//! Reading is the default because it boots faster. A stock kernel has 44 MiB and writes more than half of
//! that while it boots (it patches its own text). Each mapped page of 4 KiB then costs two or three faults.
//! Memory that files are read into has huge pages where the host offers them, and the kernel reaches init in
//! little more than half the time (`bench/README.md`). A mapping saves the 19 MiB that are only read or never
//! touched.
//!
//! Mapped files must not change while the VM runs. The agent's store writes a file once and replaces it by
//! renaming.

use std::fs::File;
use std::os::fd::AsRawFd;

use vm_memory::{GuestAddress, GuestMemoryBackend};

use crate::memory::{self, LoadError};
use crate::virtio::device::GuestMemory;

const PAGE: u64 = 4096;
/// Smallest range that is mapped, in bytes; reading is faster for less.
const MAP_MIN: u64 = 64 << 10;

/// Places files in guest memory, and keeps the ranges that are mapped from them, in whole pages.
#[derive(Debug, Default)]
pub struct Images {
    share: bool,
    mapped: Vec<(u64, usize)>,
}

impl Images {
    /// With `share`, files are mapped instead of read.
    pub fn new(share: bool) -> Self {
        Self { share, mapped: vec![] }
    }

    /// Places `length` bytes from `offset` of `file` at guest address `to`. The file must have that many.
    ///
    /// # Errors
    /// The target is not memory, or the file cannot be mapped or read.
    pub fn place(
        &mut self,
        guest: &GuestMemory,
        to: u64,
        file: &File,
        offset: u64,
        length: usize,
    ) -> Result<(), LoadError> {
        let bytes = u64::try_from(length).unwrap_or(u64::MAX);
        let (start, end) = (to.next_multiple_of(PAGE), to.saturating_add(bytes) / PAGE * PAGE);
        let whole = end.saturating_sub(start);
        if !self.share || to % PAGE != offset % PAGE || whole < MAP_MIN {
            return memory::read_file(guest, to, file, offset, length);
        }
        let Ok(size) = usize::try_from(whole) else {
            return memory::read_file(guest, to, file, offset, length);
        };
        // Only whole pages are mapped: other data may lie in the pages before and after them.
        let (head, tail) = (start - to, to.saturating_add(bytes) - end);
        if !map(guest, start, file, offset.saturating_add(head), size)? {
            return memory::read_file(guest, to, file, offset, length);
        }
        self.mapped.push((start, size));
        let part = |bytes: u64| usize::try_from(bytes).unwrap_or(0);
        memory::read_file(guest, to, file, offset, part(head))?;
        memory::read_file(guest, end, file, offset.saturating_add(end - to), part(tail))
    }

    /// The mapped pages by their number in a memory file. Kernel and initramfs lie below 3 GiB, where this is
    /// also their number in guest memory.
    pub fn extents(&self) -> impl Iterator<Item = (u32, u32)> {
        let number = |pages: u64| u32::try_from(pages).unwrap_or(u32::MAX);
        self.mapped.iter().map(move |(start, size)| {
            (number(start / PAGE), number(u64::try_from(*size).unwrap_or(u64::MAX) / PAGE))
        })
    }
}

/// Maps a file over guest memory. Returns false if it cannot be mapped; memory is then unchanged.
fn map(guest: &GuestMemory, start: u64, file: &File, offset: u64, size: usize) -> Result<bool, LoadError> {
    let target = guest.get_slice(GuestAddress(start), size).map_err(LoadError::Address)?;
    let Ok(offset) = libc::off_t::try_from(offset) else { return Ok(false) };
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_NORESERVE;
    // SAFETY: a new mapping at an address of the kernel's choice touches nothing that exists.
    let mapped =
        unsafe { libc::mmap(std::ptr::null_mut(), size, protection, flags, file.as_raw_fd(), offset) };
    if mapped == libc::MAP_FAILED {
        return Ok(false);
    }
    let place = target.ptr_guard_mut().as_ptr();
    let how = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED;
    // SAFETY: the source was mapped above with this size and nothing refers to it; the target is `size` bytes
    // of guest memory, to which no Rust reference exists. It stays mapped, readable and writable, for as long
    // as its region.
    let moved = unsafe { libc::mremap(mapped, size, size, how, place) };
    if moved != libc::MAP_FAILED {
        return Ok(true);
    }
    // SAFETY: the mapping was made above with this size and nothing refers to it.
    unsafe { libc::munmap(mapped, size) };
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::FileExt;
    use vm_memory::Bytes;

    const AT: u64 = 0x10_0000;

    fn image(size: usize) -> (File, Vec<u8>) {
        let bytes: Vec<u8> = (0..size).map(|n| (n / 3 + n / 4096) as u8 | 1).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        (file, bytes)
    }

    fn read(memory: &GuestMemory, at: u64, size: usize) -> Vec<u8> {
        let mut bytes = vec![0; size];
        memory.read_slice(&mut bytes, GuestAddress(at)).unwrap();
        bytes
    }

    #[test]
    fn an_image_is_loaded_whole_at_any_offset_without_changing_adjacent_memory() {
        let cases = [(0, 0, 300_000), (0x10, 0x1010, 200_001), (0x10, 0, 200_000), (5, 5, 999)];
        for (share, (shift, offset, size)) in [false, true].into_iter().flat_map(|s| cases.map(|c| (s, c))) {
            let memory = memory::create(16).unwrap();
            memory.write_slice(&[7; 400_000], GuestAddress(AT - 4096)).unwrap();
            let (file, bytes) = image(size + offset as usize);
            Images::new(share).place(&memory, AT + shift, &file, offset, size).unwrap();
            assert_eq!(read(&memory, AT + shift, size), bytes[offset as usize..]);
            assert_eq!(read(&memory, AT + shift - 1, 1), [7]);
            assert_eq!(read(&memory, AT + shift + size as u64, 9), [7; 9]);
        }
    }

    #[test]
    fn a_shared_image_is_not_copied_and_writes_do_not_reach_its_file() {
        let memory = memory::create(16).unwrap();
        let (file, bytes) = image(300_000);
        let mut images = Images::new(true);
        images.place(&memory, AT, &file, 0, bytes.len()).unwrap();
        assert_eq!(images.extents().collect::<Vec<_>>(), [(0x100, 73)]);
        // A page that was never written is the file's own.
        file.write_all_at(b"later", 4096).unwrap();
        assert_eq!(read(&memory, AT + 4096, 5), b"later");
        memory.write_slice(b"changed", GuestAddress(AT + 9000)).unwrap();
        let mut unchanged = [0; 7];
        file.read_exact_at(&mut unchanged, 9000).unwrap();
        assert_eq!(unchanged, bytes[9000..9007]);
    }
}
