//! Takes back one write of the witness to its memory or its disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The words with which the witness begins its pages of memory, and its blocks. Their number and their
/// version follow.
pub const MEMORY: &[u8; 8] = b"WITNESSM";
pub const DISK: &[u8; 8] = b"WITNESSD";

type Page = [u8; 4096];

/// What the witness has written to a file, by offset.
pub struct Pages {
    word: &'static [u8; 8],
    pages: BTreeMap<u64, Box<Page>>,
}

impl Pages {
    pub fn read(file: &Path, word: &'static [u8; 8]) -> Self {
        let mut reader = BufReader::with_capacity(1 << 20, File::open(file).unwrap());
        let (mut pages, mut page, mut offset) = (BTreeMap::new(), [0; 4096], 0);
        while reader.read_exact(&mut page).is_ok() {
            if page.starts_with(word) {
                pages.insert(offset, Box::new(page));
            }
            offset += 4096;
        }
        Self { word, pages }
    }

    /// Gives the newest of the pages that have changed since then its earlier content.
    pub fn put_one_back(&self, file: &Path) {
        let now = Self::read(file, self.word);
        let changed = now.pages.iter().filter_map(|(offset, new)| {
            let old = self.pages.get(offset)?;
            (old[..16] == new[..16] && version(old) < version(new)).then_some((version(new), *offset, old))
        });
        let Some((_, offset, old)) = changed.max() else { panic!("no page of {file:?} has changed") };
        File::options().write(true).open(file).unwrap().write_all_at(&old[..], offset).unwrap();
    }
}

fn version(page: &Page) -> u64 {
    u64::from_le_bytes(*page[16..].first_chunk().unwrap())
}
