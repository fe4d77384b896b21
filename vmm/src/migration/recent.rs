//! Copies of the pages that the guest keeps writing to, as the receiver has them. Most such pages differ in a
//! few bytes between two rounds, so only the lines with these bytes are sent.

use std::collections::BTreeMap;

use super::pages::{LINE, Page};
use crate::memory::pages::Pages;

/// Most pages that are kept. The limit of the VM's cgroup includes their 8 MiB.
const PAGES_MAX: usize = 2048;

/// The copies, by the numbers of their pages.
#[derive(Default)]
pub struct RecentPages {
    copies: BTreeMap<u64, Box<Page>>,
    /// False in the first round. That has all pages, so its copies would take all the room.
    keeps_new: bool,
}

impl RecentPages {
    /// Begins a round after the first. If there is no room, it forgets the pages that it does not send.
    pub fn begin_round(&mut self, queued: &Pages) {
        self.keeps_new = true;
        if self.copies.len() >= PAGES_MAX {
            self.copies.retain(|number, _| queued.contains(*number));
        }
    }

    /// Notes the content that is sent for a page. `None` stands for zeros. Returns a bit for each line that
    /// the receiver may lack.
    pub fn replace(&mut self, number: u64, content: Option<&Page>) -> u64 {
        let has_room = self.keeps_new && self.copies.len() < PAGES_MAX;
        match (content, self.copies.get_mut(&number)) {
            (Some(page), Some(copy)) => return update(copy, page),
            (Some(page), None) if has_room => drop(self.copies.insert(number, Box::new(*page))),
            (Some(_), None) => {}
            (None, _) => drop(self.copies.remove(&number)),
        }
        u64::MAX
    }
}

/// Makes `copy` equal to `page`, and returns a bit for each line that has differed.
fn update(copy: &mut Page, page: &Page) -> u64 {
    let lines = copy.as_chunks_mut::<LINE>().0.iter_mut().zip(page.as_chunks::<LINE>().0);
    let mut changed = 0;
    for (index, (old, new)) in lines.enumerate() {
        // The `memcmp` of musl compares single bytes.
        let words = old.as_chunks().0.iter().zip(new.as_chunks().0);
        if words.fold(0, |bits, (old, new)| bits | u64::from_ne_bytes(*old) ^ u64::from_ne_bytes(*new)) != 0 {
            (*old, changed) = (*new, changed | 1 << index);
        }
    }
    changed
}
