//! Sets of pages of guest memory, by their number in the memory file, and their extents. Disks use such sets
//! for their pieces, too.

/// Maximum number of extents in a list, which then takes half a megabyte.
pub const EXTENTS_MAX: usize = 1 << 16;

/// Consecutive pages: the first, and how many.
pub type Extent = (u32, u32);

/// The pages of `extents` that are also in `others`. The latter must be in ascending order and must not
/// overlap each other.
pub fn overlap(extents: &[Extent], others: &[Extent]) -> Vec<Extent> {
    let end = |(first, count): Extent| first.saturating_add(count);
    let parts = |extent: Extent| {
        let before = others.partition_point(|other| end(*other) <= extent.0);
        let touched = others.iter().skip(before).take_while(move |other| other.0 < end(extent));
        touched.map(move |other| {
            let first = extent.0.max(other.0);
            (first, end(extent).min(end(*other)) - first)
        })
    };
    extents.iter().copied().flat_map(parts).collect()
}

/// A set of pages, a bit each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pages(Vec<u64>);

impl Pages {
    /// An empty set of pages with numbers below `count`.
    pub fn new(count: u64) -> Self {
        Self(vec![0; usize::try_from(count.div_ceil(64)).unwrap_or(0)])
    }

    /// Makes room for pages with numbers below `count`.
    pub fn grow(&mut self, count: u64) {
        self.0.resize(usize::try_from(count.div_ceil(64)).unwrap_or(0).max(self.0.len()), 0);
    }

    /// The words of the pages from `first` on, a multiple of 64.
    pub fn words_from(&mut self, first: u64) -> &mut [u64] {
        usize::try_from(first / 64).ok().and_then(|at| self.0.get_mut(at..)).unwrap_or_default()
    }

    /// The set as words of 64 pages each.
    pub fn as_words(&self) -> &[u64] {
        &self.0
    }

    /// Adds all pages of `other`.
    pub fn add_all(&mut self, other: &Self) {
        for (mine, other) in self.0.iter_mut().zip(&other.0) {
            *mine |= other;
        }
    }

    /// Calls `each` with every word that has pages of an extent, and with their bits in it.
    fn words(&mut self, (first, count): Extent, each: impl Fn(&mut u64, u64)) {
        let (mut page, end) = (u64::from(first), u64::from(first) + u64::from(count));
        while page < end {
            let Some(word) = usize::try_from(page / 64).ok().and_then(|at| self.0.get_mut(at)) else {
                return;
            };
            let (bit, left) = (page % 64, end - page);
            let upper = if left >= 64 - bit { u64::MAX } else { (1 << (bit + left)) - 1 };
            each(word, upper & u64::MAX << bit);
            page = (page / 64 + 1) * 64;
        }
    }

    /// Adds the pages of an extent.
    pub fn add(&mut self, extent: Extent) {
        self.words(extent, |word, bits| *word |= bits);
    }

    /// Removes the first `count` pages from the set, or all if it has fewer, and returns them.
    pub fn take(&mut self, count: u32) -> Vec<Extent> {
        let mut left = count;
        let cut = |(first, length): Extent| {
            let length = length.min(left);
            left -= length;
            (length > 0).then_some((first, length))
        };
        let taken: Vec<Extent> = self.runs().map_while(cut).collect();
        self.remove(&taken);
        taken
    }

    /// Removes the first `count` extents from the set, or all if it has fewer, and returns them.
    pub fn take_extents(&mut self, count: usize) -> Vec<Extent> {
        let taken: Vec<Extent> = self.runs().take(count).collect();
        self.remove(&taken);
        taken
    }

    /// Removes the pages of these extents.
    pub fn remove(&mut self, extents: &[Extent]) {
        extents.iter().for_each(|extent| self.words(*extent, |word, bits| *word &= !bits));
    }

    /// Removes each aligned block of 2 MiB whose pages are all in the set.
    pub fn remove_whole_blocks(&mut self) {
        let whole = self
            .0
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .filter(|block| block.iter().all(|word| *word == u64::MAX));
        whole.for_each(|block| block.fill(0));
    }

    /// Whether a page is in the set.
    pub fn contains(&self, page: u64) -> bool {
        let word = usize::try_from(page / 64).ok().and_then(|at| self.0.get(at));
        word.is_some_and(|word| word >> (page % 64) & 1 == 1)
    }

    /// Number of pages in the set.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// The set as extents, in ascending order and as long as possible.
    pub fn runs(&self) -> impl Iterator<Item = Extent> {
        Runs { words: &self.0, at: 0 }
    }

    /// The set as at most [`EXTENTS_MAX`] extents. If there are more, the nearest ones are merged together
    /// with the pages between them.
    pub fn extents(&self) -> Vec<Extent> {
        self.merged(EXTENTS_MAX)
    }

    /// Like [`Self::extents`], with at most `most` extents, and at least one.
    pub fn merged(&self, most: usize) -> Vec<Extent> {
        let most = most.max(1);
        let mut gap = 0;
        loop {
            let mut extents: Vec<Extent> = vec![];
            for (first, count) in self.runs() {
                if let Some((start, length)) = extents.last_mut()
                    && first - (*start + *length) <= gap
                {
                    *length = first + count - *start;
                    continue;
                }
                extents.push((first, count));
                if extents.len() > most {
                    break;
                }
            }
            if extents.len() <= most {
                return extents;
            }
            gap = gap * 2 + 1;
        }
    }
}

struct Runs<'a> {
    words: &'a [u64],
    at: u32,
}

impl Runs<'_> {
    /// The next page from `self.at` on that is in the set (`wanted`), or that is not.
    fn next_page(&self, wanted: bool) -> Option<u32> {
        let mut word_at = usize::try_from(self.at / 64).ok()?;
        let mut mask = u64::MAX << (self.at % 64);
        loop {
            let word = self.words.get(word_at)?;
            let found = if wanted { *word } else { !*word } & mask;
            if found != 0 {
                return u32::try_from(word_at * 64).ok()?.checked_add(found.trailing_zeros());
            }
            (word_at, mask) = (word_at + 1, u64::MAX);
        }
    }
}

impl Iterator for Runs<'_> {
    type Item = Extent;

    fn next(&mut self) -> Option<Extent> {
        let first = self.next_page(true)?;
        self.at = first;
        let end = self.next_page(false).or_else(|| u32::try_from(self.words.len() * 64).ok())?;
        self.at = end;
        Some((first, end - first))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pages_next_to_a_whole_block_stay_when_it_is_removed() {
        let mut pages = Pages::new(2048);
        pages.add((500, 1035));
        pages.remove_whole_blocks();
        assert_eq!(pages.extents(), [(500, 12), (1024, 511)]);
    }

    #[test]
    fn the_overlap_has_only_the_pages_that_both_lists_have() {
        let others = [(10, 10), (30, 5)];
        assert_eq!(overlap(&[(0, 10), (20, 10), (35, 1)], &others), []);
        assert_eq!(
            overlap(&[(12, 1), (5, 27), (34, u32::MAX)], &others),
            [(12, 1), (10, 10), (30, 2), (34, 1)]
        );
    }

    #[test]
    fn excess_extents_are_merged_with_nearby_ones() {
        let mut pages = Pages::new(1 << 18);
        // Every other page, and one far away from the others.
        for page in 0..(1 << 16) + 10 {
            pages.add((page * 2, 1));
        }
        pages.add(((1 << 18) - 1, 1));
        let extents = pages.extents();
        assert_eq!(extents, [(0, (1 << 17) + 19), ((1 << 18) - 1, 1)]);
    }

    proptest! {
        #[test]
        fn extents_match_added_pages(added in proptest::collection::vec((0u32..900, 0u32..150), 0..30)) {
            let mut pages = Pages::new(1000);
            let mut model = vec![false; 1024];
            for (first, count) in added {
                pages.add((first, count));
                (first..first + count).take_while(|page| *page < 1024).for_each(|p| model[p as usize] = true);
            }
            let mut found = vec![false; 1024];
            let mut end = None;
            for (first, count) in pages.runs() {
                prop_assert!(count > 0 && end.is_none_or(|end| first > end));
                (first..first + count).for_each(|page| found[page as usize] = true);
                end = Some(first + count);
            }
            prop_assert_eq!(&found, &model);
            prop_assert_eq!(pages.count(), model.iter().filter(|page| **page).count() as u64);
            prop_assert_eq!(pages.extents(), pages.runs().collect::<Vec<_>>());
            let mut copy = Pages::new(1000);
            pages.runs().for_each(|run| copy.add(run));
            prop_assert_eq!(&copy, &pages);
        }

        #[test]
        fn taking_pages_removes_the_first_ones(
            added in proptest::collection::vec((0u32..900, 0u32..150), 0..30), count in 0u32..1100,
        ) {
            let mut pages = Pages::new(1000);
            added.into_iter().for_each(|extent| pages.add(extent));
            let numbers = |pages: &Pages| (0..1024).filter(|page| pages.contains(*page)).collect::<Vec<u64>>();
            let before = numbers(&pages);
            let mut taken = Pages::new(1000);
            pages.take(count).into_iter().for_each(|extent| taken.add(extent));
            let (first, rest) = before.split_at(before.len().min(count as usize));
            prop_assert_eq!(numbers(&taken), first);
            prop_assert_eq!(numbers(&pages), rest);
            let (runs, some) = (pages.runs().collect::<Vec<_>>(), count as usize % 20);
            prop_assert_eq!(pages.take_extents(some), &runs[..some.min(runs.len())]);
            prop_assert_eq!(pages.take_extents(usize::MAX), &runs[some.min(runs.len())..]);
            prop_assert_eq!(pages.count(), 0);
        }
    }
}
