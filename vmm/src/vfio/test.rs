//! Tests of a passed-through function. A file stands for the device; `tests/passthrough.sh` has real ones.

use std::os::unix::fs::FileExt;

use proptest::prelude::*;

use super::bars::{self, Bar};
use super::kernel::Region;
use super::*;
use crate::layout::{HIGH_RAM_START, MIB, PCI_WINDOW};

const GIB: u64 = 1 << 30;
const CONFIG: u64 = 7 << 20;
const MSIX: u16 = 0x60;
const TABLE: u64 = 0x2000;

/// A card with a 64-bit BAR 0 that has the MSI-X table, ports in BAR 2, a tiny BAR 3, a ROM, power
/// management, MSI, 2048 vectors of MSI-X, and SR-IOV before another extended capability.
fn card() -> (HostFunction, std::fs::File) {
    let file = tempfile::tempfile().unwrap();
    file.set_len(8 << 20).unwrap();
    for (at, value) in [
        (0x00, 0x2204_10DE_u32),
        (0x04, 0x0010_0002),
        (0x0C, 0x0080_0010),
        (0x10, 0xF000_000C),
        (0x14, 0x3800),
        (0x18, 0xE001),
        (0x1C, 0xFE00_0000),
        (0x34, 0x40),
        (0x40, 0x0003_5001),
        (0x50, 0x0186_6005),
        (0x60, 0x07FF_0011),
        (0x64, TABLE as u32),
        (0x100, 0x1401_0010),
        (0x140, 0x0001_0003),
    ] {
        file.write_all_at(&value.to_le_bytes(), CONFIG + at).unwrap();
    }
    let mut regions =
        [0x2_0000, 0, 128, 256, 0, 0, 0x1800, 4096].map(|size| Region { size, ..Region::default() });
    (0..).zip(&mut regions).for_each(|(index, region)| region.offset = index << 20);
    let device = Device { file: file.try_clone().unwrap(), regions };
    let mut bars = bars::of(&device);
    bars::place(bars.iter_mut().collect(), GIB, 40).unwrap();
    (
        HostFunction::new(device, bars, None, Arc::new(Routes::for_test()), (23, interrupts::vectors_max(1))),
        file,
    )
}

fn read(function: &HostFunction, at: u16) -> u32 {
    let mut bytes = [0; 4];
    function.config_read(at, &mut bytes);
    u32::from_le_bytes(bytes)
}

fn write(function: &HostFunction, at: u16, value: u32) {
    function.config_write(at, &value.to_le_bytes());
}

fn stored(file: &std::fs::File, at: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, at).unwrap();
    bytes
}

#[test]
fn the_guest_sees_its_own_bars_and_no_capability_that_it_cannot_use() {
    let (card, _) = card();
    assert_eq!([0, 0x0C].map(|at| read(&card, at)), [0x2204_10DE, 0x10]);
    let registers = [0x10, 0x14, 0x18, 0x1C, 0x30];
    assert_eq!(registers.map(|at| read(&card, at)), [0xC, 1, 0, 0xDFFF_D000, 0xDFFF_E000]);
    registers.iter().for_each(|at| write(&card, *at, u32::MAX));
    assert_eq!(registers.map(|at| read(&card, at)), [0xFFFE_000C, u32::MAX, 0, 0xFFFF_F000, 0xFFFF_E001]);
    assert_eq!([0x50, MSIX].map(|at| read(&card, at)), [0x0086_6005, 0x007F_0011]);
    assert_eq!([0x100, 0x140].map(|at| read(&card, at)), [0x1400_0000, 0x0001_0003]);
}

#[test]
fn memory_reaches_the_device_while_it_decodes_and_the_table_never_does() {
    let (card, file) = card();
    let store = |address, data: &[u8]| card.decodes(address, data.len()).map(|at| card.bar_write(at, data));
    store(HIGH_RAM_START + 8, b"door").unwrap();
    store(HIGH_RAM_START + TABLE + 16, b"addr").unwrap();
    store(0xDFFF_D004, b"tiny").unwrap();
    store(0xDFFF_D100, b"past").unwrap();
    let found = [8, TABLE + 16, 3 << 20 | 4, 3 << 20 | 0x100].map(|at| stored(&file, at, 4));
    assert_eq!(found, [*b"door", [0; 4], *b"tiny", [0; 4]]);
    let mut entry = [0; 4];
    card.bar_read(card.decodes(HIGH_RAM_START + TABLE + 16, 4).unwrap(), &mut entry);
    assert_eq!(&entry, b"addr");

    assert!(card.decodes(0xDFFF_E000, 4).is_none(), "the ROM is off");
    write(&card, 0x30, 0xDFFF_E001);
    assert!(card.decodes(0xDFFF_E000, 4).is_some());
    write(&card, 0x14, 2);
    assert_eq!((card.decodes(HIGH_RAM_START, 4), card.decodes(8 * GIB, 4)), (None, Some(0)));
    for (at, off, on) in [(0x04, 0, 2), (0x44, 3, 0)] {
        write(&card, at, off);
        assert_eq!(card.decodes(8 * GIB, 4), None);
        write(&card, at, on);
        assert_eq!(card.decodes(8 * GIB, 4), Some(0));
    }
}

#[test]
fn writes_that_turn_memory_off_are_known_before_they_reach_the_device() {
    let (card, _) = card();
    let writes = [(0x04, 0x04), (0x44, 3), (0x04, 0x06), (0x05, 0), (0x44, 0), (0x40, 3)];
    let stop = writes.map(|(at, value)| card.stops_decoding(at, &[value]));
    assert_eq!(stop, [true, true, false, false, false, false]);
}

#[test]
fn many_functions_share_half_of_the_routes() {
    assert_eq!([1, 4, 5, HOST_FUNCTIONS_MAX].map(interrupts::vectors_max), [128, 128, 102, 32]);
}

#[test]
fn only_the_pages_of_the_table_are_left_unmapped() {
    let parts = |table, size| function::around(table, size).map(|part| (part.start, part.size));
    assert_eq!(parts(Some(Area { start: 0x2800, size: 0x1000 }), 0x8000), [(0, 0x2000), (0x4000, 0x4000)]);
    assert_eq!(parts(Some(Area { start: 0, size: 16 }), 0x1000), [(0, 0), (0x1000, 0)]);
    assert_eq!(parts(None, 0x8000)[0], (0, 0x8000));
    assert_eq!(parts(None, 256).map(|(_, size)| size), [0, 0]);
}

#[test]
fn the_bars_of_two_large_cards_are_aligned_above_memory_or_refused() {
    let card = || {
        [(16 * MIB, 0), (32 * GIB, 0xC), (32 * MIB, 0xC)].map(|(size, flags)| Bar {
            size,
            flags,
            ..Bar::default()
        })
    };
    let mut all: Vec<_> = card().into_iter().chain(card()).collect();
    let window = bars::place(all.iter_mut().collect(), 9 * GIB, 39).unwrap().unwrap();
    assert_eq!(window, Area { start: 32 * GIB, size: 65 * GIB });
    all.sort_by_key(|bar| bar.first_address);
    for bar in &all {
        let window = if bar.flags == 0 { PCI_WINDOW } else { window };
        assert!(
            bar.first_address % bar.size == 0
                && window.offset(bar.first_address, bar.size as usize).is_some()
        );
    }
    assert!(all.windows(2).all(|pair| pair[0].first_address + pair[0].size <= pair[1].first_address));
    assert!(matches!(bars::place(all.iter_mut().collect(), GIB, 36), Err(VfioError::NoRoom(36))));
    let mut narrow = Bar { size: 256 * MIB, ..Bar::default() };
    assert!(matches!(bars::place(vec![&mut narrow], GIB, 39), Err(VfioError::NoRoom(32))));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[cfg_attr(miri, ignore)]
    fn no_access_changes_the_addresses_or_messages_of_the_device(
        accesses in prop::collection::vec((0_u16..0x70, 0_u64..0x2_0010, 0..3_u32, any::<u32>()), 200),
    ) {
        let (card, file) = card();
        let guarded = || [(CONFIG + 0x10, 24), (CONFIG + 0x30, 4), (CONFIG + 0x50, 20), (TABLE, 0x8000)]
            .map(|(at, length)| stored(&file, at, length));
        let before = guarded();
        for (register, offset, width, value) in accesses {
            let data = &value.to_le_bytes()[..1 << width];
            card.config_write(register >> width << width, data);
            let bar = u64::from(read(&card, 0x14)) << 32 | u64::from(read(&card, 0x10) & !0xF);
            if let Some(at) = card.decodes(bar.wrapping_add(offset >> width << width), data.len()) {
                card.bar_write(at, data);
                card.bar_read(at, &mut [0; 4]);
            }
        }
        prop_assert!(before == guarded());
    }
}
