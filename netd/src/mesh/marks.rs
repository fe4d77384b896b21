//! The marks of packets. Most lead replies back to the host through which a client came.

use std::str::FromStr;

use blixard_netd_api::routing::MeshIndex;

/// The bits of a mark: [`FLAG`], and below it the index of a host.
const BITS: u32 = 0x3fff;
/// Operators use small numbers as marks. This bit keeps ours apart from them.
const FLAG: u32 = 0x2000;
/// The marks of the devices of pool addresses begin here, and end before [`SEEN`].
const LAN: u32 = 0x1000;

/// The mark of packets that the table for outbound rules has seen. No routing rule of netd matches it,
/// whatever the mask is.
pub const SEEN: u32 = 0x1800;
/// Another program may copy the mark of a connection to its packets, so no routing rule matches these either.
const KEPT: u32 = SEEN + 1;
const UNCOPIED: u32 = SEEN + 2;
/// The marks that lead packets the way of one of the host's addresses begin here.
const WAYS: u32 = SEEN + 0x100;
/// The number of these marks.
pub const WAYS_MAX: u32 = 1024;
/// The mark that VXLAN carries with the packets of a client that a host passes on. The packet filter of the
/// receiver removes it.
pub const PASSED: u32 = 0x2000;
/// The mark of a VXLAN packet that the packet filter has admitted. VXLAN cannot carry this bit.
pub const ADMITTED: u32 = 1 << 31;

/// The bits that netd uses in the marks of packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Marks {
    shift: u32,
}

impl Marks {
    /// All these bits.
    pub fn mask(self) -> u32 {
        BITS << self.shift
    }

    /// The bit that all marks of replies have.
    pub fn flag(self) -> u32 {
        FLAG << self.shift
    }

    /// The mark of packets that arrive on the device of a pool address. `number` must be below 2048.
    pub fn of_lan(self, number: u32) -> u32 {
        (LAN | number) << self.shift
    }

    /// The mark of packets that take the way of some of the host's addresses. `number` must be below 1024.
    pub fn of_way(self, number: u32) -> u32 {
        (WAYS + number) << self.shift
    }

    /// Whether a routing rule selects such a mark, with any mask that netd may have had.
    pub fn is_of_way(mark: u32, mask: u32) -> bool {
        Self::of_mask(mask).is_some_and(|marks| (WAYS..WAYS + WAYS_MAX).contains(&(mark >> marks.shift)))
    }

    fn of_mask(mask: u32) -> Option<Self> {
        let shift = mask.trailing_zeros();
        (mask.checked_shr(shift) == Some(BITS)).then_some(Self { shift })
    }

    /// The mark of packets that must go to this host.
    pub fn of(self, index: MeshIndex) -> u32 {
        (FLAG | u32::from(index)) << self.shift
    }

    /// The host in a mark of [`Self::of`].
    pub fn host(self, mark: u32) -> Option<MeshIndex> {
        MeshIndex::try_from((mark >> self.shift) & (FLAG - 1)).ok().filter(|_| mark & self.flag() != 0)
    }

    /// The mark of a connection that still passes this host after its VM has moved away.
    pub fn kept(self) -> u32 {
        KEPT << self.shift
    }

    /// The mark of a connection that has begun between this host and a VM that was about to move here.
    pub fn uncopied(self) -> u32 {
        UNCOPIED << self.shift
    }

    /// Whether a connection has the mark [`Self::kept`].
    pub fn is_kept(self, mark: u32) -> bool {
        mark & self.mask() == self.kept()
    }
}

impl FromStr for Marks {
    type Err = &'static str;

    /// Parses a mask. The error says what is allowed.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mask = text.strip_prefix("0x").and_then(|digits| u32::from_str_radix(digits, 16).ok());
        mask.and_then(Self::of_mask).ok_or("14 adjacent bits, such as 0x3fff or 0x3fff0000")
    }
}
