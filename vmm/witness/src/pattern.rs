//! The content of pages, blocks and records. It follows from their place and version, so no copy is needed.

pub const PAGE_BYTES: usize = 4096;
pub type Page = [u8; PAGE_BYTES];

/// Identifies one content.
#[derive(Clone, Copy)]
pub struct Stamp {
    /// What the content begins with. Place and version follow, so that a dump shows what it is.
    pub mark: [u8; 8],
    /// Differs between processes, so that the data of an earlier one is never right.
    pub life: u64,
    pub place: u64,
    pub version: u64,
}

/// An odd number in which each bit depends on all of `number`.
pub fn scatter(number: u64) -> u64 {
    let spread = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (spread ^ (spread >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93) | 1
}

impl Stamp {
    fn words(self) -> impl Iterator<Item = u64> {
        let seed = scatter(scatter(self.life ^ self.place) ^ self.version);
        let head = [u64::from_le_bytes(self.mark), self.place, self.version];
        head.into_iter().chain((1..=u64::MAX).map(move |index| seed.wrapping_mul(index)))
    }

    pub fn fill(self, page: &mut Page) {
        page.as_chunks_mut().0.iter_mut().zip(self.words()).for_each(|(to, word)| *to = word.to_le_bytes());
    }

    /// Says how a page differs from this content.
    pub fn verify(self, page: &Page) -> Result<(), String> {
        // Otherwise the compiler may assume that memory has what was written to it.
        let words = std::hint::black_box(page).as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
        let mut pairs = words.clone().zip(self.words()).enumerate();
        let Some((index, (found, wanted))) = pairs.find(|(_, (found, wanted))| found != wanted) else {
            return Ok(());
        };
        let Self { place, version, .. } = self;
        Err(match index {
            _ if words.clone().all(|word| word == 0) => format!("number {place} has only zeros"),
            2 => format!("number {place} has version {found} instead of {version}"),
            _ => format!("number {place} has {found:#x} instead of {wanted:#x} at byte {}", index * 8),
        })
    }
}

/// Pages that are aligned like those of the processor, as direct I/O needs.
pub struct Pages(Vec<u8>);

impl Pages {
    pub fn new(count: usize) -> Self {
        Self(vec![0; (count + 1) * PAGE_BYTES - 1])
    }

    pub fn all(&mut self) -> &mut [Page] {
        let skipped = self.0.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        self.0.get_mut(skipped..).unwrap_or_default().as_chunks_mut().0
    }
}
