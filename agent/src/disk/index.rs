//! The index of a thin pool. The kernel knows its devices only by number, so the beginning of the pool's
//! drive says what each of them is.
//!
//! ```text
//!  0        header: what the drive is, which pool, how long its metadata is
//!  4 KiB    entries of 64 bytes for further parts: where one begins, how long its metadata is
//!  1 MiB    65,536 entries of 64 bytes: what the thin device of this number is; zeros where there is none
//!  8 MiB    the pool's metadata, which is the kernel's
//!  behind   its data, to the end of the drive
//! ```
//!
//! Header and entries consist of words, followed by the first 8 bytes of the SHA-256 of their place and all
//! these words. An entry never crosses a sector, and drives write a sector whole or not at all. So each entry
//! has either its old or its new content. An entry is written before its device is created, and is *whole*
//! only once the device is complete. This shows what a power loss has left unfinished.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use blixard_vmm_api::VmId;
use sha2::{Digest as _, Sha256};

use super::layout::{Layout, PARTS_MAX, Part, metadata_for};

/// The first bytes of a drive with an index.
const MAGIC: &[u8; 16] = b"blixard volumes\n";
/// The format that is described above, without further parts.
const VERSION: u64 = 1;
/// The same format with further parts. Programs that do not know them would take their metadata for data, so
/// they must refuse the drive.
const VERSION_PARTS: u64 = 2;
/// Size of an entry, and of the header, in bytes.
const ENTRY: usize = 64;
/// Number of these bytes that the checksum covers.
const SUMMED: usize = ENTRY - 8;
/// Maximum number of thin devices.
const ENTRIES: usize = 1 << 16;
/// Where the entries for further parts begin.
const PARTS: u64 = 4096;
/// Where the entries for thin devices begin.
const TABLE: u64 = 1 << 20;
/// Where the pool's metadata begins.
pub const METADATA: u64 = 8 << 20;
/// Smallest drive in bytes.
const DRIVE_BYTES_MIN: u64 = 256 << 20;
/// This many bytes at the beginning of an empty drive are zero. Partition tables and file systems are
/// recognised by what they have there, and the kernel creates new metadata where it finds zeros.
const EMPTY: u64 = METADATA + 4096;

/// Why a drive cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// It is not a block device.
    #[error("it is not a block device")]
    NoDrive,
    /// Something else is on it.
    #[error(
        "it is not empty (at byte {at}). If nothing on it is needed, erase it, which cannot be undone: `blkdiscard --force --zeroout --length 9MiB DISK`"
    )]
    NotEmpty {
        /// First byte that is not zero.
        at: u64,
    },
    /// It is too small.
    #[error("it has {bytes} bytes, at least {DRIVE_BYTES_MIN} are needed")]
    TooSmall {
        /// Its size.
        bytes: u64,
    },
    /// A newer version wrote it.
    #[error("its format {version} is unknown: a newer version of Blixard created it")]
    Newer {
        /// Its format.
        version: u64,
    },
    /// The header or a part is invalid.
    #[error("its header is damaged")]
    Damaged,
    /// There are as many thin devices as possible.
    #[error("it has {ENTRIES} volumes and copies, which is the maximum")]
    Full,
    /// It cannot be read or written.
    #[error("cannot {operation} it")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

fn failed(operation: &'static str) -> impl Fn(io::Error) -> IndexError {
    move |source| IndexError::Io { operation, source }
}

/// What a thin device is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// The disk of a VM or a volume.
    Disk(VmId),
    /// The copy of a disk that belongs to a snapshot.
    Saved(VmId),
    /// An empty file system, from which disks of the same size are created.
    Template,
}

/// The index's entry for a thin device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// What the device is used for.
    pub of: Use,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// The device exists and is complete.
    pub whole: bool,
}

impl Entry {
    fn to_words(self) -> [u64; 7] {
        let (kind, id) = match self.of {
            Use::Disk(vm) => (1, vm.to_u128()),
            Use::Saved(snapshot) => (2, snapshot.to_u128()),
            Use::Template => (3, 0),
        };
        let [low, high] = halves(id);
        [kind, u64::from(self.whole), low, high, self.size_bytes, 0, 0]
    }

    fn from_words(words: [u64; 7]) -> Option<Self> {
        let [kind, whole @ (0 | 1), low, high, size_bytes, 0, 0] = words else { return None };
        let id = VmId::from_u128(u128::from(high) << 64 | u128::from(low));
        let of = match kind {
            1 => Use::Disk(id),
            2 => Use::Saved(id),
            3 => Use::Template,
            _ => return None,
        };
        Some(Self { of, size_bytes, whole: whole == 1 })
    }
}

fn halves(number: u128) -> [u64; 2] {
    let bytes = number.to_le_bytes();
    let half = |at: usize| {
        bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |part| u64::from_le_bytes(*part))
    };
    [half(0), half(8)]
}

/// Words with their checksum, which is valid only at this place of the drive.
fn sealed(place: u64, words: [u64; 7]) -> [u8; ENTRY] {
    let mut bytes = [0; ENTRY];
    let (body, sum) = bytes.split_at_mut(SUMMED);
    body.copy_from_slice(&words.map(u64::to_le_bytes).concat());
    let digest = Sha256::new().chain_update(place.to_le_bytes()).chain_update(&*body).finalize();
    sum.iter_mut().zip(digest).for_each(|(to, from)| *to = from);
    bytes
}

/// The words of an entry, if its checksum is valid for this place.
fn opened(place: u64, bytes: &[u8]) -> Option<[u64; 7]> {
    let mut words = [0; 7];
    let (parts, _) = bytes.get(..SUMMED)?.as_chunks::<8>();
    words.iter_mut().zip(parts).for_each(|(word, part)| *word = u64::from_le_bytes(*part));
    (sealed(place, words) == bytes).then_some(words)
}

/// The state of an entry in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Free,
    Taken(Entry),
    /// The content is unknown, so the entry is left alone.
    Damaged,
}

/// The index of a pool.
#[derive(Debug)]
pub struct Index {
    drive: File,
    /// A number that no other pool has.
    pub pool: u64,
    /// Never empty.
    parts: Vec<Part>,
    places: Vec<Place>,
}

impl Index {
    /// Reads the index of a drive of this size; `None` if there is none, and the drive may be empty.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn read(drive: File, size: u64) -> Result<Option<Self>, IndexError> {
        let wrong = failed("read");
        let mut header = [0; ENTRY];
        drive.read_exact_at(&mut header, 0).map_err(&wrong)?;
        if !header.starts_with(MAGIC) {
            let Some(at) = header.iter().position(|byte| *byte != 0) else { return Ok(None) };
            return Err(IndexError::NotEmpty { at: u64::try_from(at).unwrap_or_default() });
        }
        let Some([_, _, version, pool, metadata_bytes, ..]) = opened(0, &header) else {
            return Err(IndexError::Damaged);
        };
        let mut parts = vec![Part { begin: METADATA, metadata_bytes }];
        match version {
            VERSION => {}
            VERSION_PARTS => parts.extend(read_parts(&drive)?),
            _ => return Err(IndexError::Newer { version }),
        }
        if Layout::new(parts.clone(), size).is_none() {
            return Err(IndexError::Damaged);
        }
        let mut table = vec![0; ENTRIES * ENTRY];
        drive.read_exact_at(&mut table, TABLE).map_err(&wrong)?;
        let (entries, _) = table.as_chunks::<ENTRY>();
        let place = |(number, bytes): (usize, &[u8; ENTRY])| {
            if *bytes == [0; ENTRY] {
                return Place::Free;
            }
            opened(place_of(number), bytes).and_then(Entry::from_words).map_or(Place::Damaged, Place::Taken)
        };
        let places = entries.iter().enumerate().map(place).collect();
        Ok(Some(Self { drive, pool, parts, places }))
    }

    /// Writes a new index to an empty drive. `pool` is a number that no other pool has.
    ///
    /// # Errors
    /// See [`IndexError`]. With [`IndexError::NotEmpty`] nothing was written.
    pub fn write(drive: File, size: u64, pool: u64) -> Result<Self, IndexError> {
        if size < DRIVE_BYTES_MIN {
            return Err(IndexError::TooSmall { bytes: size });
        }
        is_empty(&drive)?;
        let metadata_bytes = metadata_for(size);
        write_words(&drive, 0, header(VERSION, pool, metadata_bytes))?;
        let parts = vec![Part { begin: METADATA, metadata_bytes }];
        Ok(Self { drive, pool, parts, places: vec![Place::Free; ENTRIES] })
    }

    /// Where metadata and data are on the drive, which has this size.
    ///
    /// # Errors
    /// [`IndexError::Damaged`] if the parts do not fit on the drive.
    pub fn layout(&self, size: u64) -> Result<Layout, IndexError> {
        Layout::new(self.parts.clone(), size).ok_or(IndexError::Damaged)
    }

    /// Adds a part. From then on, programs that do not know parts refuse the drive.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn add_part(&mut self, part: Part) -> Result<(), IndexError> {
        let place = place_of_part(self.parts.len());
        write_words(&self.drive, place, [part.begin, part.metadata_bytes, 0, 0, 0, 0, 0])?;
        if let [first] = self.parts.as_slice() {
            write_words(&self.drive, 0, header(VERSION_PARTS, self.pool, first.metadata_bytes))?;
        }
        self.parts.push(part);
        Ok(())
    }

    fn put(&mut self, number: u32, place: Place) -> Result<(), IndexError> {
        let at = usize::try_from(number).unwrap_or(usize::MAX);
        let Some(old) = self.places.get_mut(at) else { return Err(IndexError::Full) };
        let offset = place_of(at);
        let bytes = match place {
            Place::Taken(entry) => sealed(offset, entry.to_words()),
            _ => [0; ENTRY],
        };
        self.drive.write_all_at(&bytes, offset).map_err(failed("write"))?;
        self.drive.sync_data().map_err(failed("flush"))?;
        *old = place;
        Ok(())
    }

    /// Takes the first free number for a device that is about to be created.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn begin(&mut self, of: Use, size_bytes: u64) -> Result<u32, IndexError> {
        let free = self.places.iter().position(|place| *place == Place::Free).ok_or(IndexError::Full)?;
        let number = u32::try_from(free).map_err(|_| IndexError::Full)?;
        self.put(number, Place::Taken(Entry { of, size_bytes, whole: false }))?;
        Ok(number)
    }

    /// Records whether a device is complete.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn set_whole(&mut self, number: u32, whole: bool) -> Result<(), IndexError> {
        match self.entry(number) {
            Some(entry) if entry.whole != whole => self.put(number, Place::Taken(Entry { whole, ..entry })),
            _ => Ok(()),
        }
    }

    /// Records what a device is used for from now on.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn set_use(&mut self, number: u32, of: Use) -> Result<(), IndexError> {
        match self.entry(number) {
            Some(entry) => self.put(number, Place::Taken(Entry { of, ..entry })),
            None => Ok(()),
        }
    }

    /// Records the new size of a device, in bytes.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn set_size(&mut self, number: u32, size_bytes: u64) -> Result<(), IndexError> {
        match self.entry(number) {
            Some(entry) => self.put(number, Place::Taken(Entry { size_bytes, ..entry })),
            None => Ok(()),
        }
    }

    /// Frees the number of a device that is gone.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn free(&mut self, number: u32) -> Result<(), IndexError> {
        self.put(number, Place::Free)
    }

    fn entry(&self, number: u32) -> Option<Entry> {
        match self.places.get(usize::try_from(number).ok()?) {
            Some(Place::Taken(entry)) => Some(*entry),
            _ => None,
        }
    }

    /// All devices with their numbers.
    pub fn entries(&self) -> impl Iterator<Item = (u32, Entry)> + '_ {
        (0..).zip(&self.places).filter_map(|(number, place)| match place {
            Place::Taken(entry) => Some((number, *entry)),
            _ => None,
        })
    }

    /// The device with this use, complete or not.
    pub fn find(&self, of: Use) -> Option<(u32, Entry)> {
        self.entries().find(|(_, entry)| entry.of == of)
    }

    /// How many entries are damaged.
    pub fn damaged(&self) -> usize {
        self.places.iter().filter(|place| **place == Place::Damaged).count()
    }
}

fn header(version: u64, pool: u64, metadata_bytes: u64) -> [u64; 7] {
    let mut words = [0, 0, version, pool, metadata_bytes, 0, 0];
    let (magic, _) = MAGIC.as_chunks::<8>();
    words.iter_mut().zip(magic).for_each(|(word, part)| *word = u64::from_le_bytes(*part));
    words
}

fn write_words(drive: &File, place: u64, words: [u64; 7]) -> Result<(), IndexError> {
    drive.write_all_at(&sealed(place, words), place).map_err(failed("write"))?;
    drive.sync_data().map_err(failed("flush"))
}

/// Where a part is described on the drive. The first part is in the header.
fn place_of_part(number: usize) -> u64 {
    PARTS + u64::try_from(number * ENTRY).unwrap_or_default()
}

/// All parts but the first one.
fn read_parts(drive: &File) -> Result<Vec<Part>, IndexError> {
    let mut parts = vec![];
    for number in 1..PARTS_MAX {
        let (mut bytes, place) = ([0; ENTRY], place_of_part(number));
        drive.read_exact_at(&mut bytes, place).map_err(failed("read"))?;
        if bytes == [0; ENTRY] {
            break;
        }
        let [begin, metadata_bytes, ..] = opened(place, &bytes).ok_or(IndexError::Damaged)?;
        parts.push(Part { begin, metadata_bytes });
    }
    Ok(parts)
}

/// Where the entry of a number is on the drive.
fn place_of(number: usize) -> u64 {
    TABLE + u64::try_from(number * ENTRY).unwrap_or_default()
}

fn is_empty(drive: &File) -> Result<(), IndexError> {
    let mut begin = vec![0; usize::try_from(EMPTY).unwrap_or_default()];
    drive.read_exact_at(&mut begin, 0).map_err(failed("read"))?;
    match begin.iter().position(|byte| *byte != 0) {
        Some(at) => Err(IndexError::NotEmpty { at: u64::try_from(at).unwrap_or_default() }),
        None => Ok(()),
    }
}

#[cfg(test)]
#[path = "index_test.rs"]
mod tests;
