//! Digests of guest memory. They find mistakes, not attacks.

use crc32c::crc32c;

use super::pages::{GROUP, Group, Page, indices, is_zero};
use crate::memory::dirty::PAGE;
use crate::memory::pages::Pages;
use crate::memory::sparse;
use crate::virtio::device::GuestMemory;

/// The digest of a page. It is 0 only for `None`, which stands for a zero page.
fn of_page(page: Option<&Page>) -> u64 {
    let Some((first, second)) = page.map(|page| page.split_at(PAGE / 2)) else { return 0 };
    (u64::from(crc32c(first)) << 32 | u64::from(crc32c(second))).max(1)
}

/// Calls `each` with the number and the digest of each of these pages.
fn scan(memory: &GuestMemory, pages: &Pages, mut each: impl FnMut(u64, u64)) {
    let mut page = Box::new([0; PAGE]);
    for (number, mask) in (0..).zip(pages.as_words()).filter(|(_, mask)| **mask != 0) {
        let Some(group) = Group::of(memory, number) else { return };
        for index in indices(*mask) {
            group.read(index, &mut page);
            each(number * GROUP + index as u64, of_page(Some(&*page).filter(|page| !is_zero(page))));
        }
    }
}

/// The digest of memory that is zero outside of `content`. Zero pages do not change it.
pub fn of_memory(memory: &GuestMemory, content: &Pages) -> u64 {
    let mut all = 0_u64;
    let mut add = |value: u64| all = (all.rotate_left(23) ^ value).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    scan(memory, content, |page, digest| {
        if digest != 0 {
            add(page);
            add(digest);
        }
    });
    all
}

/// The digest of each page as the receiver has it. This replaces the dirty log where there is none.
pub struct SentPages(Vec<u64>);

impl SentPages {
    /// The receiver's memory is zero.
    pub fn new(memory: &GuestMemory) -> Self {
        Self(vec![0; usize::try_from(sparse::size(memory) / 4096).unwrap_or(0)])
    }

    /// Notes the bytes that were sent for a page.
    pub fn note(&mut self, page: u64, content: Option<&Page>) {
        if let Some(digest) = usize::try_from(page).ok().and_then(|at| self.0.get_mut(at)) {
            *digest = of_page(content);
        }
    }

    /// The pages that differ from what was sent. Memory is zero outside of `content`.
    pub fn differing(&self, memory: &GuestMemory, mut content: Pages) -> Pages {
        (0..).zip(&self.0).filter(|(_, digest)| **digest != 0).for_each(|(page, _)| content.add((page, 1)));
        let mut differing = Pages::new(self.0.len() as u64);
        scan(memory, &content, |page, digest| {
            if let Ok(page) = u32::try_from(page)
                && self.0.get(page as usize) != Some(&digest)
            {
                differing.add((page, 1));
            }
        });
        differing
    }
}
