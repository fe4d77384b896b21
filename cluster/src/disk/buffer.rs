//! Memory for one piece of a disk.

use std::io;
use std::ops::DerefMut;
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use memmap2::{Advice, MmapMut};
use nix::sys::prctl::{get_thp_disable, set_thp_disable};

/// The unit of holes, and the alignment that `O_DIRECT` needs.
pub const BLOCK: usize = 4096;
/// Most bytes that are read or written at once.
pub const PIECE: usize = 1 << 20;
pub(crate) const HUGE_PAGE: usize = 2 << 20;
/// A request of this length repays the time that the kernel needs to clear a huge page.
const LONG: usize = PIECE / 2;

/// Held while a thread changes the process's setting for huge pages.
static TURN: Mutex<()> = Mutex::new(());

/// [`PIECE`] bytes that are aligned for `O_DIRECT`.
pub(crate) struct Buffer {
    bytes: Box<dyn DerefMut<Target = [u8]> + Send + Sync>,
    begin: usize,
    is_huge: bool,
}

impl Default for Buffer {
    fn default() -> Self {
        let bytes = vec![0; PIECE + BLOCK];
        Self { begin: padding(&bytes, BLOCK), bytes: Box::new(bytes), is_huge: false }
    }
}

impl Buffer {
    /// Prepares for requests of this length, and may discard the content. Long requests get a huge page,
    /// which a disk transfers as one segment. This blocks while the kernel looks for such a page.
    pub fn prepare(&mut self, length: usize) {
        if length >= LONG
            && !self.is_huge
            && let Ok(huge) = Self::huge()
        {
            *self = huge;
        }
    }

    /// The node disables huge pages for its process, so this enables them during one page fault.
    fn huge() -> io::Result<Self> {
        let bytes = MmapMut::map_anon(2 * HUGE_PAGE)?;
        let begin = padding(&bytes, HUGE_PAGE);
        let _turn = ignore_poison(TURN.lock());
        let was_disabled = get_thp_disable()?;
        set_thp_disable(false)?;
        // If the host has no huge page, ordinary pages will do.
        bytes.advise_range(Advice::HugePage, begin, HUGE_PAGE).ok();
        bytes.advise_range(Advice::PopulateWrite, begin, BLOCK).ok();
        set_thp_disable(was_disabled)?;
        Ok(Self { bytes: Box::new(bytes), begin, is_huge: true })
    }

    pub fn get(&self, at: usize, length: usize) -> io::Result<&[u8]> {
        self.bytes.get(self.begin + at..self.begin + at + length).ok_or_else(too_long)
    }

    pub fn get_mut(&mut self, at: usize, length: usize) -> io::Result<&mut [u8]> {
        self.bytes.get_mut(self.begin + at..self.begin + at + length).ok_or_else(too_long)
    }
}

/// The number of bytes before the first aligned address.
fn padding(bytes: &[u8], alignment: usize) -> usize {
    let address = bytes.as_ptr().addr();
    address.next_multiple_of(alignment) - address
}

fn too_long() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "a piece is longer than its buffer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_requests_ask_for_a_huge_page_and_the_process_keeps_its_setting() {
        TURN.lock().map(|_turn| set_thp_disable(true).unwrap()).unwrap();
        let mut buffer = Buffer::default();
        buffer.prepare(BLOCK);
        assert!(!buffer.is_huge && padding(buffer.get(0, PIECE).unwrap(), BLOCK) == 0);
        buffer.prepare(PIECE);
        assert!(buffer.is_huge && padding(buffer.get(0, PIECE).unwrap(), HUGE_PAGE) == 0);
        let _turn = TURN.lock().unwrap();
        assert!(get_thp_disable().unwrap());
    }
}
