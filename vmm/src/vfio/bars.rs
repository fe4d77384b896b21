//! The memory BARs and the ROM of a function, and their places in the guest.

use std::cmp::Reverse;

use vfio_bindings::bindings::vfio::VFIO_PCI_ROM_REGION_INDEX;

use super::VfioError;
use super::kernel::{Device, Mapping};
use super::shadow::Shadow;
use crate::layout::{Area, HIGH_RAM_START, PCI_WINDOW};
use crate::pci::FUNCTIONS_MAX;
use crate::virtio::transport::{BAR_SIZE, first_bar};

/// Size of a page, and the least that a BAR takes in the guest.
pub const PAGE: u64 = 4096;
const FIRST_REGISTER: u16 = 0x10;
const ROM_REGISTER: u16 = 0x30;
// The low bits of a BAR.
const PORTS: u32 = 1;
const WIDE: u32 = 4;
const FLAGS: u32 = 0xF;
const ROM_ENABLE: u32 = 1;
/// The 64-bit window begins and ends at multiples of this.
const GIB: u64 = 1 << 30;

/// A BAR or the ROM.
#[derive(Default)]
pub struct Bar {
    /// Index of its region.
    pub region: u32,
    /// Size in the guest, a power of two.
    pub size: u64,
    /// Its low bits.
    pub flags: u32,
    /// Where it is before the guest moves it.
    pub first_address: u64,
    pub mappings: Vec<Mapping>,
}

/// The BARs of a device. Those for ports are left out: PCI Express devices must work without them.
pub fn of(device: &Device) -> Vec<Bar> {
    let bar = |region| {
        let size = Some(device.region(region).size).filter(|size| *size > 0)?;
        let mut bar = Bar { region, size: size.max(PAGE).checked_next_power_of_two()?, ..Bar::default() };
        bar.flags = if bar.is_rom() { 0 } else { device.register(bar.register()) & FLAGS };
        (bar.flags & PORTS == 0).then_some(bar)
    };
    (0..=VFIO_PCI_ROM_REGION_INDEX).filter_map(bar).collect()
}

/// Chooses the addresses. Returns the window for 64-bit BARs, which lies above `ram_end`, if there are any.
pub fn place(mut bars: Vec<&mut Bar>, ram_end: u64, address_bits: u32) -> Result<Option<Area>, VfioError> {
    // From the largest to the smallest, each is aligned without a gap.
    bars.sort_unstable_by_key(|bar| Reverse(bar.size));
    let too_large = || VfioError::NoRoom(address_bits);
    let alignment = bars.first().map_or(GIB, |largest| largest.size.max(GIB));
    let start = ram_end.max(HIGH_RAM_START).checked_next_multiple_of(alignment).ok_or_else(too_large)?;
    let (mut low, mut high) = (PCI_WINDOW.end(), start);
    for bar in bars {
        if bar.is_wide() {
            bar.first_address = high;
            high = high.checked_add(bar.size).ok_or_else(too_large)?;
        } else {
            let is_free = |low: &u64| *low >= first_bar(FUNCTIONS_MAX) + BAR_SIZE;
            low = low.checked_sub(bar.size).filter(is_free).ok_or(VfioError::NoRoom(32))?;
            bar.first_address = low;
        }
    }
    let end = high.checked_next_multiple_of(GIB).filter(|end| *end <= 1 << address_bits.min(63));
    if high == start { Ok(None) } else { Ok(Some(Area { start, size: end.ok_or_else(too_large)? - start })) }
}

/// Keeps the registers of all BARs. Those that the guest does not get read as 0.
pub fn keep_registers(bars: &[Bar], shadow: &mut Shadow) {
    let half = |value: u64, shift: u32| u32::try_from(value >> shift & 0xFFFF_FFFF).unwrap_or(0);
    for at in (FIRST_REGISTER..FIRST_REGISTER + 24).step_by(4).chain([ROM_REGISTER]) {
        let is_upper = |bar: &Bar| bar.is_wide() && bar.register() + 4 == at;
        let (value, writable) = match bars.iter().find(|bar| bar.register() == at || is_upper(bar)) {
            Some(bar) if is_upper(bar) => (half(bar.first_address, 32), half(!(bar.size - 1), 32)),
            Some(bar) => {
                let enable = if bar.is_rom() { ROM_ENABLE } else { 0 };
                (half(bar.first_address, 0) | bar.flags, half(!(bar.size - 1), 0) | enable)
            }
            None => (0, 0),
        };
        shadow.keep(at, value, writable);
    }
}

impl Bar {
    fn is_rom(&self) -> bool {
        self.region == VFIO_PCI_ROM_REGION_INDEX
    }

    fn is_wide(&self) -> bool {
        self.flags & WIDE != 0
    }

    fn register(&self) -> u16 {
        if self.is_rom() {
            ROM_REGISTER
        } else {
            FIRST_REGISTER + 4 * u16::try_from(self.region).unwrap_or(0)
        }
    }

    /// Where the guest has put it. `None` for a ROM that is turned off.
    pub fn address(&self, shadow: &Shadow) -> Option<u64> {
        let low = shadow.get(self.register());
        let high = if self.is_wide() { shadow.get(self.register() + 4) } else { 0 };
        let address = (u64::from(high) << 32 | u64::from(low)) & !(self.size - 1);
        (!self.is_rom() || low & ROM_ENABLE != 0).then_some(address)
    }
}
