//! What a guest reports when it runs out of disk space or memory. A guest can report anything, so the
//! cluster decides what follows from it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::limits::LINK_PAYLOAD_MAX;

/// What a guest lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shortage {
    /// File systems that are getting full, by serial number or tag, with their capacity in MiB.
    pub disks: BTreeMap<String, u32>,
    /// The worst that a lack of memory has caused in this start.
    pub killed: Killed,
    /// Thousandths of its memory that the guest cannot reclaim, if that is at least half.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_permille: Option<u16>,
}

/// What the guest's kernel has killed for lack of memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Killed {
    /// Nothing.
    #[default]
    Nothing,
    /// Some process.
    Process,
    /// The workload, or a process without which it has failed.
    Workload,
}

impl Shortage {
    /// Whether the guest lacks nothing.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// One byte for the kills, two for the memory, then a line `NAME MIB` for each disk that fits.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.killed as u8];
        bytes.extend(self.memory_permille.unwrap_or(0).to_le_bytes());
        for line in self.disks.iter().map(|(name, mib)| format!("{name} {mib}\n")) {
            if bytes.len() + line.len() <= LINK_PAYLOAD_MAX {
                bytes.extend(line.bytes());
            }
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ([killed, memory @ ..], lines) = bytes.split_first_chunk::<3>()?;
        let permille = Some(u16::from_le_bytes(*memory)).filter(|permille| *permille <= 1000)?;
        let killed = *[Killed::Nothing, Killed::Process, Killed::Workload].get(usize::from(*killed))?;
        let disk = |line: &str| {
            let (name, mib) = line.strip_suffix('\n')?.split_once(' ')?;
            name.bytes().all(|byte| byte.is_ascii_graphic()).then_some((name.to_owned(), mib.parse().ok()?))
        };
        let disks =
            std::str::from_utf8(lines).ok()?.split_inclusive('\n').map(disk).collect::<Option<_>>()?;
        Some(Self { disks, killed, memory_permille: (permille > 0).then_some(permille) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest::LinkRecord;
    use crate::limits::DISKS_MAX;

    #[test]
    fn all_disks_of_a_vm_fit_into_a_record() {
        let disks = (0..DISKS_MAX).map(|number| (format!("{number:020}"), 16 << 20)).collect();
        let shortage = Shortage { disks, killed: Killed::Workload, memory_permille: Some(1000) };
        let record = LinkRecord::Shortage(shortage);
        assert_eq!(LinkRecord::decode(&mut record.encode()), Ok(Some(record)));
        for wrong in
            [&b"\0\0"[..], b"\x03\0\0", b"\0\xe9\x03", b"\0\0\0a 1", b"\0\0\0a -1\n", b"\0\0\0\x1b 1\n"]
        {
            assert_eq!(Shortage::decode(wrong), None);
        }
    }
}
