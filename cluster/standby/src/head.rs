//! The beginning of a journal's file, which says what the copy is.
//!
//! It has two slots that are written in turn, so a torn write leaves the previous head. A slot has a CRC
//! (4 bytes), a length (4) and JSON.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::disk::{Disk, invalid};

const SLOT: usize = 16 << 10;
/// Where the records begin.
pub const RECORDS: u64 = 2 * SLOT as u64;

/// The content of all disks of a VM at one instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// Later cuts of a copy have higher numbers.
    pub number: u64,
    /// Names the instant for the source, which then knows whether it has tracked all writes since.
    pub token: u64,
    /// The instant in Unix milliseconds, by the source's clock.
    pub at_ms: u64,
    /// The size of each disk, by the name of its copy.
    pub disks: BTreeMap<String, u64>,
}

/// Records that belong to the cut, and that the disks may lack.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Pending {
    /// The names for the numbers in the records.
    pub disks: Vec<String>,
    pub bytes: u64,
    pub crc: u32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Head {
    sequence: u64,
    pub cut: Option<Cut>,
    pub pending: Option<Pending>,
}

impl Head {
    pub fn load(file: &dyn Disk) -> io::Result<Self> {
        let mut bytes = vec![0; usize::try_from(file.size()?).unwrap_or(usize::MAX).min(2 * SLOT)];
        file.read(&mut bytes, 0)?;
        Ok(bytes.chunks(SLOT).filter_map(Self::parse).max_by_key(|head| head.sequence).unwrap_or_default())
    }

    fn parse(slot: &[u8]) -> Option<Self> {
        let (crc, rest) = slot.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let json = rest.get(..usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
        serde_json::from_slice(json).ok().filter(|_| crc32c::crc32c(json) == u32::from_le_bytes(*crc))
    }

    /// Makes this head durable.
    pub fn store(&self, file: &dyn Disk) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        let length = u32::try_from(json.len()).ok().filter(|_| json.len() + 8 <= SLOT);
        let length = length.ok_or_else(|| invalid("the VM has too many disks for a standby"))?;
        let slot = [&crc32c::crc32c(&json).to_le_bytes()[..], &length.to_le_bytes(), &json].concat();
        file.write(&slot, self.sequence % 2 * SLOT as u64)?;
        file.flush()
    }

    /// Stores the next head.
    pub fn advance(&mut self, file: &dyn Disk, cut: Option<Cut>, pending: Option<Pending>) -> io::Result<()> {
        *self = Self { sequence: self.sequence + 1, cut, pending };
        self.store(file)
    }
}

/// The cut that a journal's file names. This only reads, and does not check that the cut can be recovered.
///
/// # Errors
/// The file cannot be read.
pub fn last_cut(file: &dyn Disk) -> io::Result<Option<Cut>> {
    Head::load(file).map(|head| head.cut)
}
