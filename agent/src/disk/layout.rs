//! Where metadata and data of a thin pool are on its drive.
//!
//! ```text
//! index │ metadata │ data               │ metadata │ data
//!       └ the drive as it was ──────────┴ what it got later ── the end of the drive
//! ```
//!
//! The kernel numbers the blocks across all pieces of a kind, so pieces never move. Only the last piece of
//! data grows with the drive.
//!
//! The pool does not get the last part of its metadata at first. When all other metadata is in use, the
//! kernel removes no disk before there is more. So each removal can then give the pool a piece of this
//! reserve.

/// Block size of the pool's data: 64 KiB, which the kernel's documentation advises for many snapshots.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// Maximum number of parts: their description must fit into one request to the kernel.
pub const PARTS_MAX: usize = 32;
/// Minimum and maximum length of the metadata in bytes: what a hundred small disks need, and the most that
/// the kernel uses.
const METADATA_BYTES: (u64, u64) = (16 << 20, 15 << 30);
/// Bytes of the drive for each byte of metadata. An independent disk needs 4 KiB of metadata for some MiB. A
/// fork that writes a little everywhere needs 4 KiB for each block. So such forks can fill a quarter of the
/// drive, and independent disks all of it.
const DRIVE_PER_METADATA: u64 = 64;
/// Maximum length of the metadata that is held in reserve, and of the pieces in which it is released, in
/// bytes. VMs that write at the same time use up the rest of a piece. The kernel itself reserves a tenth of
/// the metadata, at most 16 MiB, so a smaller piece might not help.
const RESERVE_BYTES: (u64, u64) = (256 << 20, 16 << 20);
const MIB: u64 = 1 << 20;

/// Metadata, followed by data up to the next part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// Where its metadata begins, in bytes.
    pub begin: u64,
    /// Length of its metadata in bytes.
    pub metadata_bytes: u64,
}

impl Part {
    fn data(self) -> u64 {
        self.begin.saturating_add(self.metadata_bytes)
    }
}

/// A range of the drive, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// Where it begins.
    pub begin: u64,
    /// Its length.
    pub length: u64,
}

/// All parts of a drive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    parts: Vec<Part>,
    size: u64,
}

/// How much metadata a drive of this size should have.
pub fn metadata_for(size: u64) -> u64 {
    let (least, most) = METADATA_BYTES;
    (size / DRIVE_PER_METADATA).next_multiple_of(MIB).clamp(least, most)
}

impl Layout {
    /// The layout of a drive of `size` bytes; `None` if these parts do not fit on it.
    pub fn new(parts: Vec<Part>, size: u64) -> Option<Self> {
        let first = parts.first()?;
        let ends = parts.iter().skip(1).map(|part| part.begin).chain([size]);
        let fits = parts.iter().zip(ends).all(|(part, end)| part.data() <= end);
        let whole = parts.iter().all(|part| (part.begin | part.metadata_bytes).is_multiple_of(BLOCK_BYTES));
        (fits && whole && first.metadata_bytes >= METADATA_BYTES.0).then_some(Self { parts, size })
    }

    /// The pieces of the metadata.
    pub fn metadata(&self) -> Vec<Piece> {
        self.parts.iter().map(|part| Piece { begin: part.begin, length: part.metadata_bytes }).collect()
    }

    /// The pieces of the metadata up to this total length in bytes.
    pub fn metadata_up_to(&self, bytes: u64) -> Vec<Piece> {
        let mut left = bytes;
        let mut cut = |piece: Piece| {
            let length = piece.length.min(left);
            left = left.saturating_sub(length);
            Piece { length, ..piece }
        };
        self.metadata().into_iter().map(&mut cut).filter(|piece| piece.length > 0).collect()
    }

    fn metadata_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.metadata_bytes).sum()
    }

    /// Length of the metadata that the pool gets when it is set up, in bytes: all but the reserve, and at
    /// least the length that it `has`.
    pub fn first_metadata_bytes(&self, has: u64) -> u64 {
        let all = self.metadata_bytes();
        all.saturating_sub(RESERVE_BYTES.0.min(all / 4)).max(has).min(all)
    }

    /// Length of the metadata with one more piece of the reserve, for a pool that has this much; `None` if
    /// nothing is left.
    pub fn more_metadata_bytes(&self, has: u64) -> Option<u64> {
        let all = self.metadata_bytes();
        let piece = RESERVE_BYTES.1.min(all / 8);
        let left = all.checked_sub(has).filter(|left| *left > 0)?;
        // A rest that is smaller than a piece might not help.
        Some(if left < 2 * piece { all } else { has.saturating_add(piece) })
    }

    /// The pieces of the data, each of whole blocks.
    pub fn data(&self) -> Vec<Piece> {
        let ends = self.parts.iter().skip(1).map(|part| part.begin).chain([self.size]);
        let piece = |(part, end): (&Part, u64)| {
            let length = end.saturating_sub(part.data()) / BLOCK_BYTES * BLOCK_BYTES;
            Piece { begin: part.data(), length }
        };
        self.parts.iter().zip(ends).map(piece).filter(|piece| piece.length > 0).collect()
    }

    /// The part to add if the drive has grown since the pool was created or last grew. `data_bytes` is the
    /// length of the pool's data. `None` if there is enough metadata, or too little space behind the data:
    /// then the data extends to the new end.
    pub fn next_part(&self, data_bytes: u64) -> Option<Part> {
        let last = self.parts.last().filter(|_| self.parts.len() < PARTS_MAX)?;
        let data = self.data();
        let earlier = data.iter().filter(|piece| piece.begin < last.begin).map(|piece| piece.length).sum();
        // If nothing of the last part is in use, an interrupted agent has added it. Do not add another one.
        let used = data_bytes.checked_sub(earlier).filter(|used| *used > 0)?;
        let begin = last.data().checked_add(used)?;
        let room = self.size.checked_sub(begin)?;
        let has = self.metadata_bytes();
        let lacks = metadata_for(self.size).saturating_sub(has);
        let metadata_bytes = lacks.min(room / 2) / MIB * MIB;
        // The number of parts is limited, so a small one is not worth it.
        (metadata_bytes > 0 && lacks >= has / 8).then_some(Part { begin, metadata_bytes })
    }
}

/// The length of a pool's data in bytes, from the beginning of its metadata; `None` if the kernel has written
/// none yet. (`struct thin_disk_superblock` in Linux `drivers/md/dm-thin-metadata.c`.)
pub fn data_bytes(superblock: &[u8]) -> Option<u64> {
    word(superblock, 64)?.checked_mul(BLOCK_BYTES)
}

/// The length of the metadata that the pool has, in bytes; `None` if the kernel has written none yet.
pub fn metadata_bytes(superblock: &[u8]) -> Option<u64> {
    word(superblock, 192)?.checked_mul(4096)
}

/// A number of a superblock.
fn word(superblock: &[u8], at: usize) -> Option<u64> {
    const MAGIC: u64 = 27_022_010;
    let word = |at: usize| Some(u64::from_le_bytes(*superblock.get(at..)?.first_chunk()?));
    word(at).filter(|_| word(32) == Some(MAGIC))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FIRST: u64 = 8 * MIB;

    /// The total length of these pieces.
    fn length(pieces: &[Piece]) -> u64 {
        pieces.iter().map(|piece| piece.length).sum()
    }

    #[test]
    fn the_length_of_the_data_is_read_from_what_thin_restore_writes() {
        // The first 72 bytes for `nr_data_blocks="12345"`.
        let mut superblock = vec![0; 4096];
        superblock[..4].copy_from_slice(&[0x6a, 0xd7, 0x44, 0xfc]);
        superblock[32..36].copy_from_slice(&[0xba, 0x52, 0x9c, 0x01]);
        superblock[40] = 1;
        superblock[48] = 1;
        superblock[64..66].copy_from_slice(&[0x39, 0x30]);
        superblock[192..194].copy_from_slice(&[0x00, 0x10]);
        assert_eq!(data_bytes(&superblock), Some(12_345 * BLOCK_BYTES));
        assert_eq!(metadata_bytes(&superblock), Some(16 * MIB));
        assert_eq!(data_bytes(&[0; 4096]), None);
        assert_eq!(data_bytes(&superblock[..70]), None);
    }

    #[test]
    fn a_pool_with_a_512th_of_its_disk_for_metadata_gets_its_share_of_a_larger_one() {
        let old = Part { begin: FIRST, metadata_bytes: 2 << 30 };
        let data = length(&Layout::new(vec![old], 1 << 40).unwrap().data());
        assert_eq!(Layout::new(vec![old], 1 << 40).unwrap().next_part(data), None, "it has not grown");
        let larger = Layout::new(vec![old], (1 << 40) + (100 << 30)).unwrap();
        let added = larger.next_part(data).unwrap();
        assert_eq!(added.metadata_bytes, 13 << 30);
        assert!(added.begin <= 1 << 40 && added.begin > (1 << 40) - BLOCK_BYTES);
        assert_eq!(larger.next_part(0), None, "a pool that was never used is as it would be made");
    }

    #[test]
    fn a_pool_gets_the_last_part_of_its_metadata_in_pieces_and_never_less_than_it_has() {
        let of = |metadata_bytes| Layout::new(vec![Part { begin: FIRST, metadata_bytes }], 1 << 40).unwrap();
        for (metadata, first, pieces) in [
            (16 * MIB, 12 * MIB, 2),
            (200 * MIB, 150 * MIB, 3),
            (1 << 30, 768 * MIB, 16),
            (15 << 30, (15 << 30) - 256 * MIB, 16),
        ] {
            let layout = of(metadata);
            let mut has = layout.first_metadata_bytes(0);
            assert_eq!(has, first);
            for _ in 0..pieces {
                let more = layout.more_metadata_bytes(has).unwrap();
                assert!(more - has >= (metadata / 10).min(16 * MIB), "the kernel reserves as much");
                assert_eq!(length(&layout.metadata_up_to(more)), more);
                assert_eq!(layout.first_metadata_bytes(more), more);
                has = more;
            }
            assert_eq!((has, layout.more_metadata_bytes(has)), (metadata, None));
        }
        let two = Layout::new(
            vec![
                Part { begin: FIRST, metadata_bytes: 16 * MIB },
                Part { begin: 100 * MIB, metadata_bytes: 16 * MIB },
            ],
            200 * MIB,
        );
        let pieces = two.unwrap().metadata_up_to(24 * MIB);
        assert_eq!(
            pieces.iter().map(|piece| (piece.begin, piece.length)).collect::<Vec<_>>(),
            [(FIRST, 16 * MIB), (100 * MIB, 8 * MIB)]
        );
    }

    #[test]
    fn parts_that_cannot_be_are_refused() {
        let part = |begin, metadata_bytes| Part { begin, metadata_bytes };
        let first = part(FIRST, 16 * MIB);
        assert!(Layout::new(vec![first, part(100 * MIB, MIB)], 200 * MIB).is_some());
        for parts in [
            vec![],
            vec![part(FIRST, MIB)],
            vec![part(FIRST, 200 * MIB)],
            vec![part(FIRST, u64::MAX - BLOCK_BYTES + 1)],
            vec![first, part(20 * MIB, MIB)],
            vec![first, part(100 * MIB + 512, MIB)],
            vec![first, part(200 * MIB, MIB)],
            vec![first, part(100 * MIB, MIB), part(50 * MIB, MIB)],
        ] {
            assert_eq!(Layout::new(parts.clone(), 200 * MIB), None, "{parts:?}");
        }
    }

    proptest! {
        #[test]
        fn however_a_disk_grows_each_block_stays_where_it_is_and_no_two_pieces_meet(
            mut size in (256 * MIB)..(1 << 42), growths in proptest::collection::vec(0..(1_u64 << 40), 0..40),
        ) {
            let mut parts = vec![Part { begin: FIRST, metadata_bytes: metadata_for(size) }];
            let mut before = Layout::new(parts.clone(), size).unwrap();
            for growth in growths {
                size += growth;
                let grown = Layout::new(parts.clone(), size).unwrap();
                parts.extend(grown.next_part(length(&before.data())));
                prop_assert!(parts.len() <= PARTS_MAX);
                let now = Layout::new(parts.clone(), size).unwrap();
                for (old, new) in [(before.metadata(), now.metadata()), (before.data(), now.data())] {
                    for (at, piece) in old.iter().enumerate() {
                        prop_assert_eq!(new[at].begin, piece.begin);
                        let may_grow = at + 1 == old.len() && at + 1 == new.len();
                        prop_assert!(new[at].length == piece.length || may_grow && new[at].length > piece.length);
                    }
                }
                let mut all = [now.metadata(), now.data()].concat();
                all.sort_by_key(|piece| piece.begin);
                prop_assert!(all.windows(2).all(|two| two[0].begin + two[0].length <= two[1].begin));
                prop_assert!(all.last().is_some_and(|last| last.begin + last.length <= size));
                prop_assert_eq!(now.next_part(length(&before.data())), None, "an interrupted agent adds no second part");
                before = now;
            }
        }
    }
}
