//! A function of the host on the guest's bus.

use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use vfio_bindings::bindings::vfio::VFIO_PCI_CONFIG_REGION_INDEX;

use super::bars::{self, Bar, PAGE};
use super::interrupts::Interrupts;
use super::kernel::{Device, Slots};
use super::shadow::Shadow;
use crate::devices::ioapic::LevelSource;
use crate::interrupt::Routes;
use crate::layout::Area;
use crate::pci::Function;

const COMMAND: u16 = 0x04;
const COMMAND_MEMORY: u32 = 1 << 1;
const STATUS_CAPABILITIES: u32 = 1 << 20;
const HEADER_TYPE: u16 = 0x0C;
const MULTIFUNCTION: u32 = 1 << 23;
const CAPABILITIES: u16 = 0x34;
const POWER_MANAGEMENT: u8 = 0x01;
const MSI: u8 = 0x05;
const MSIX: u8 = 0x11;
/// The power state in which a function does not decode its BARs.
const D3: u32 = 3;
const FIRST_EXTENDED: u16 = 0x100;
/// Extended capabilities that a guest cannot use: ARI, SR-IOV and resizable BARs.
const HIDDEN: [u32; 3] = [0x0E, 0x10, 0x15];
/// Id and version of an extended capability. With both 0, only the link to the next one is left.
const EXTENDED_ID: u32 = 0xF_FFFF;
/// An offset in a function's memory has the index of the region above these bits.
const OFFSET_BITS: u32 = 56;

/// A function of the host.
pub struct HostFunction {
    device: Device,
    /// `None` in tests, where all accesses cause exits.
    slots: Option<Arc<Slots>>,
    /// Offset of the register with the power state.
    power: Option<u16>,
    state: Mutex<State>,
}

struct State {
    shadow: Shadow,
    bars: Vec<Bar>,
    interrupts: Interrupts,
    /// The device answers accesses of its memory. Otherwise one through a mapping would end the VM.
    decodes: bool,
}

/// The offset of a capability. The number of steps is limited, because a device's list may be a circle.
fn find_capability(device: &Device, id: u8) -> Option<u16> {
    let link = |byte: u8| Some(u16::from(byte & !3)).filter(|at| *at >= 0x40);
    let [first, ..] = device.register(CAPABILITIES).to_le_bytes();
    let first = link(first).filter(|_| device.register(COMMAND) & STATUS_CAPABILITIES != 0);
    let next = |at: &u16| device.register(*at).to_le_bytes().get(1).copied().and_then(link);
    std::iter::successors(first, next).take(48).find(|at| device.register(*at) & 0xFF == u32::from(id))
}

fn hide_extended_capabilities(device: &Device, shadow: &mut Shadow) {
    let link = |header: u32| u16::try_from(header >> 20 & !3).ok().filter(|at| *at >= FIRST_EXTENDED);
    let next = |at: &u16| Some(device.register(*at)).filter(|header| *header != u32::MAX).and_then(link);
    for at in std::iter::successors(Some(FIRST_EXTENDED), next).take(960) {
        if HIDDEN.contains(&(device.register(at) & 0xFFFF)) {
            shadow.hide(at, EXTENDED_ID);
        }
    }
}

/// The parts of a BAR of `size` bytes before and after the pages of its MSI-X table.
pub fn around(table: Option<Area>, size: u64) -> [Area; 2] {
    let size = size / PAGE * PAGE;
    let (start, end) =
        table.map_or((size, size), |it| (it.start / PAGE * PAGE, it.end().next_multiple_of(PAGE)));
    [Area { start: 0, size: start.min(size) }, Area { start: end, size: size.saturating_sub(end) }]
}

impl HostFunction {
    /// A function with these BARs, whose INTx leads to `pin` of the I/O APIC. The guest sees at most
    /// `vectors_max` vectors of MSI-X.
    pub fn new(
        device: Device,
        mut bars: Vec<Bar>,
        slots: Option<Arc<Slots>>,
        routes: Arc<Routes>,
        (pin, vectors_max): (u8, u32),
    ) -> Self {
        let mut shadow = Shadow::default();
        // Each function is a device of its own in the guest.
        shadow.hide(HEADER_TYPE, MULTIFUNCTION);
        hide_extended_capabilities(&device, &mut shadow);
        bars::keep_registers(&bars, &mut shadow);
        let [power, msi, msix] = [POWER_MANAGEMENT, MSI, MSIX].map(|id| find_capability(&device, id));
        let interrupts = Interrupts::new(&device, &mut shadow, (msi, msix), routes, (pin, vectors_max));
        for bar in &mut bars {
            let table = interrupts.table_place.filter(|(region, _)| *region == bar.region).map(|(_, it)| it);
            let parts = around(table, device.region(bar.region).size).into_iter();
            bar.mappings = parts.filter_map(|part| slots.as_ref()?.map(&device, bar.region, part)).collect();
        }
        let state = Mutex::new(State { shadow, bars, interrupts, decodes: false });
        let function = Self { device, slots, power: power.map(|at| at + 4), state };
        function.follow_bars(&mut function.state());
        function
    }

    fn state(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    /// Whether this write to configuration space turns the device's memory off.
    pub fn stops_decoding(&self, offset: u16, data: &[u8]) -> bool {
        data.first().map(|byte| u32::from(*byte)).is_some_and(|byte| {
            (offset == COMMAND && byte & COMMAND_MEMORY == 0)
                || (Some(offset) == self.power && byte & D3 == D3)
        })
    }

    fn follow_bars(&self, state: &mut State) {
        let sleeps = self.power.is_some_and(|at| self.device.register(at) & D3 == D3);
        self.show_bars(state, self.device.register(COMMAND) & COMMAND_MEMORY != 0 && !sleeps);
    }

    fn show_bars(&self, State { shadow, bars, decodes, .. }: &mut State, is_on: bool) {
        *decodes = is_on;
        let Some(slots) = &self.slots else { return };
        for bar in bars {
            let address = bar.address(shadow).filter(|_| *decodes);
            bar.mappings.iter_mut().for_each(|mapping| slots.show(mapping, address));
        }
    }
}

impl State {
    /// Splits an offset of [`Function::decodes`] into region and offset there. If it lies in the MSI-X table,
    /// also returns its offset in that.
    fn locate(&self, offset: u64) -> (u32, u64, Option<usize>) {
        let (region, offset) =
            (u32::try_from(offset >> OFFSET_BITS).unwrap_or(0), offset % (1 << OFFSET_BITS));
        let table = self.interrupts.table_place.filter(|(index, _)| *index == region);
        (region, offset, table.and_then(|(_, table)| usize::try_from(table.offset(offset, 1)?).ok()))
    }
}

impl Function for HostFunction {
    fn config_read(&self, offset: u16, data: &mut [u8]) {
        self.device.read(VFIO_PCI_CONFIG_REGION_INDEX, offset.into(), data);
        self.state().shadow.overlay(offset, data);
    }

    fn config_write(&self, offset: u16, data: &[u8]) {
        let state = &mut *self.state();
        if self.stops_decoding(offset, data) {
            // Another vCPU must not find a mapping that the kernel has already taken away.
            self.show_bars(state, false);
        }
        if state.shadow.write(offset, data) {
            self.device.write(VFIO_PCI_CONFIG_REGION_INDEX, offset.into(), data);
        } else {
            state.interrupts.follow(&self.device, &state.shadow);
        }
        self.follow_bars(state);
    }

    fn decodes(&self, address: u64, length: usize) -> Option<u64> {
        let state = self.state();
        state.bars.iter().filter(|_| state.decodes).find_map(|bar| {
            let offset =
                Area { start: bar.address(&state.shadow)?, size: bar.size }.offset(address, length)?;
            Some(u64::from(bar.region) << OFFSET_BITS | offset)
        })
    }

    fn bar_read(&self, offset: u64, data: &mut [u8]) {
        let mut state = self.state();
        let (region, offset, in_table) = state.locate(offset);
        match in_table.zip(state.interrupts.table()) {
            Some((at, table)) => table.read_table(at, data),
            None => self.device.read(region, offset, data),
        }
    }

    fn bar_write(&self, offset: u64, data: &[u8]) {
        let state = &mut *self.state();
        let (region, offset, in_table) = state.locate(offset);
        match in_table.zip(state.interrupts.table()) {
            Some((at, table)) => {
                table.write_table(at, data);
                state.interrupts.follow(&self.device, &state.shadow);
            }
            None => self.device.write(region, offset, data),
        }
    }
}

impl LevelSource for HostFunction {
    fn route(&self, address: u64, data: u32, is_open: bool) {
        self.state().interrupts.route_line(address, data, is_open);
    }

    fn release(&self) {
        self.state().interrupts.release_line(&self.device);
    }
}
