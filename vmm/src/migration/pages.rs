//! The content of a frame with pages. A frame covers one group of 64 pages, which is one word of a dirty log:
//! the number of the group, a bit for each page whose bytes follow, and a bit for each page that is zero.
//! The data of each page begins with a mask of the lines that follow.

use vm_memory::{GuestMemoryBackend, GuestMemoryRegion, VolatileMemory};

use super::StreamError;
use crate::memory::dirty::PAGE;
use crate::memory::pages::Pages;
use crate::memory::sparse;
use crate::snapshot::codec::{Invalid, Reader};
use crate::virtio::device::{GuestMemory, Slice};

/// Pages of a group.
pub const GROUP: u64 = 64;
const GROUP_BYTES: usize = 64 * PAGE;
/// Bytes before the pages.
const FIELDS: usize = 24;
/// Bytes of a line. A page has 64.
pub const LINE: usize = PAGE / 64;
/// Bytes of the field that says which lines of a page follow.
const LINES_FIELD: usize = 8;
/// Longest content of a frame.
pub const FRAME_BYTES_MAX: usize = FIELDS + 64 * (LINES_FIELD + PAGE);

/// The bytes of a page.
pub type Page = [u8; PAGE];

/// One group of guest memory.
pub struct Group<'a> {
    number: u64,
    slice: Slice<'a>,
    is_anonymous: bool,
}

impl<'a> Group<'a> {
    /// `None` if memory has fewer groups. The size of each region is a multiple of a group's.
    pub fn of(memory: &'a GuestMemory, number: u64) -> Option<Self> {
        let mut offset = number.checked_mul(GROUP_BYTES as u64)?;
        for region in memory.iter() {
            if offset < region.len() {
                let slice = VolatileMemory::get_slice(&**region, usize::try_from(offset).ok()?, GROUP_BYTES);
                return Some(Self {
                    number,
                    slice: slice.ok()?,
                    is_anonymous: region.file_offset().is_none(),
                });
            }
            offset -= region.len();
        }
        None
    }

    /// Copies a page. The guest may write to it meanwhile, so only the copy must be looked at.
    pub fn read(&self, index: usize, into: &mut Page) {
        if let Ok(page) = self.slice.subslice(index * PAGE, PAGE) {
            page.copy_to(into.as_mut_slice());
        }
    }

    /// Writes the lines of `mask` to a page.
    fn write(&self, index: usize, mask: u64, lines: &[u8]) {
        let write = |offset: usize, bytes: &[u8]| {
            if let Ok(place) = self.slice.subslice(index * PAGE + offset, bytes.len()) {
                place.copy_from(bytes);
            }
        };
        if mask == u64::MAX {
            write(0, lines);
        } else {
            indices(mask).zip(lines.chunks(LINE)).for_each(|(line, bytes)| write(line * LINE, bytes));
        }
    }

    /// Makes the pages of `mask` zero. A whole group goes back to the host, as the sender's balloon has done.
    fn clear(&self, mask: u64, is_whole: bool) {
        let guard = self.slice.ptr_guard_mut();
        // SAFETY: the range is whole pages of anonymous guest memory, to which no Rust reference exists.
        let release = || unsafe { libc::madvise(guard.as_ptr().cast(), GROUP_BYTES, libc::MADV_DONTNEED) };
        if mask != 0 && !(is_whole && self.is_anonymous && release() == 0) {
            indices(mask).for_each(|index| self.write(index, u64::MAX, &[0; PAGE]));
        }
    }

    /// Writes the content of a frame with the pages of `mask` to `room`, which has [`FRAME_BYTES_MAX`] bytes.
    /// Returns its length. `choose` gets the number of each page, and its bytes unless they are zero. It
    /// returns a bit for each line that must be sent.
    pub fn encode(
        &self,
        mask: u64,
        room: &mut [u8],
        choose: &mut dyn FnMut(u64, Option<&Page>) -> u64,
    ) -> usize {
        let Some((fields, rest)) = room.split_first_chunk_mut::<FIELDS>() else { return 0 };
        let (mut data, mut length) = (0, 0);
        for index in indices(mask) {
            let place = rest.get_mut(length..).and_then(<[u8]>::split_first_chunk_mut::<LINES_FIELD>);
            let Some((field, Some(page))) = place.map(|(field, rest)| (field, rest.first_chunk_mut())) else {
                return 0;
            };
            self.read(index, page);
            let content = Some(&*page).filter(|page| !is_zero(page));
            let lines = choose(self.number * GROUP + index as u64, content);
            if content.is_some() {
                *field = lines.to_le_bytes();
                (data, length) = (data | 1 << index, length + LINES_FIELD + keep_lines(page, lines));
            }
        }
        fields.copy_from_slice([self.number, data, mask & !data].map(u64::to_le_bytes).as_flattened());
        FIELDS + length
    }
}

/// Moves the lines of `mask` to the beginning of a page, and returns their length in bytes.
fn keep_lines(page: &mut Page, mask: u64) -> usize {
    if mask != u64::MAX {
        for (place, line) in indices(mask).enumerate() {
            page.copy_within(line * LINE..(line + 1) * LINE, place * LINE);
        }
    }
    mask.count_ones() as usize * LINE
}

/// Takes the first page from `bytes`. Returns the bits of its lines, and these lines.
fn take_page<'a>(bytes: &mut &'a [u8]) -> Option<(u64, &'a [u8])> {
    let mask = u64::from_le_bytes(bytes.split_off(..LINES_FIELD)?.try_into().ok()?);
    Some((mask, bytes.split_off(..mask.count_ones() as usize * LINE)?))
}

/// The positions of the bits in `mask`.
pub fn indices(mask: u64) -> impl Iterator<Item = usize> {
    (0..64).filter(move |index| mask >> index & 1 == 1)
}

/// Whether all bytes are zero.
pub fn is_zero(page: &Page) -> bool {
    page.as_chunks().0.iter().all(|bytes| u128::from_ne_bytes(*bytes) == 0)
}

/// Fills the memory of a receiver, which is zero at first.
pub struct Filler<'a> {
    memory: &'a GuestMemory,
    /// The pages that are not zero. Others are not touched, so that they take no memory.
    filled: Pages,
}

impl<'a> Filler<'a> {
    /// A filler for memory that nothing has written to.
    pub fn new(memory: &'a GuestMemory) -> Self {
        Self { memory, filled: Pages::new(sparse::size(memory) / 4096) }
    }

    /// The pages that are not zero.
    pub fn filled(&self) -> &Pages {
        &self.filled
    }

    /// Takes the content of a frame.
    ///
    /// # Errors
    /// It contradicts itself, or lies outside of memory. Memory is unchanged then.
    pub fn apply(&mut self, content: &[u8]) -> Result<(), StreamError> {
        let wrong = || StreamError::Damaged("a frame has invalid pages");
        let (fields, mut bytes) = content.split_first_chunk::<FIELDS>().ok_or_else(wrong)?;
        let [number, data, zero] = read_fields(&mut Reader::new(fields)).map_err(|_| wrong())?;
        let group = Group::of(self.memory, number).ok_or_else(wrong)?;
        let filled = self.filled.words_from(number * GROUP).first_mut().ok_or_else(wrong)?;
        let pages: Option<Vec<_>> =
            indices(data).map(|index| Some((index, take_page(&mut bytes)?))).collect();
        let pages = pages.ok_or_else(wrong)?;
        if data & zero != 0 || !bytes.is_empty() {
            return Err(wrong());
        }
        group.clear(zero & *filled, zero == u64::MAX);
        pages.into_iter().for_each(|(index, (mask, lines))| group.write(index, mask, lines));
        *filled = *filled & !zero | data;
        Ok(())
    }
}

fn read_fields(from: &mut Reader<'_>) -> Result<[u64; 3], Invalid> {
    Ok([from.u64("group")?, from.u64("pages with data")?, from.u64("zero pages")?])
}
