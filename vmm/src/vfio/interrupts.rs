//! The interrupts of a passed-through function: MSI-X, MSI or INTx, whichever the guest has turned on.
//!
//! The guest's addresses and vectors never reach the device. The host's kernel programs its own, and signals
//! an eventfd that KVM turns into the guest's interrupt.

use std::sync::Arc;

use vfio_bindings::bindings::vfio::{
    VFIO_PCI_INTX_IRQ_INDEX, VFIO_PCI_MSI_IRQ_INDEX, VFIO_PCI_MSIX_IRQ_INDEX,
};

use super::kernel::Device;
use super::shadow::Shadow;
use crate::flight::{self, Subject};
use crate::interrupt::{Routes, Vector};
use crate::layout::Area;
use crate::pci::msix::{ENTRY, MsiX};

/// Most MSI-X vectors of one function: the bits of [`Interrupts::wired`].
const VECTORS_MAX: u32 = u128::BITS;
/// Most MSI-X vectors of all functions. Each one in use takes a descriptor, and one of the VM's 1024 routes.
const ALL_VECTORS_MAX: usize = 512;
/// Interrupt line, which is scratch space for software, and interrupt pin.
const LINE_REGISTER: u16 = 0x3C;
const PIN: u32 = 0xFF00;
const PIN_A: u32 = 0x100;
// The first register of the capabilities (PCI Local Bus Specification 3.0 section 6.8).
const HEADER: u32 = 0xFFFF;
const MSI_ENABLE: u32 = 1 << 16;
const MSI_CAPABLE: u32 = 7 << 17;
const MSI_GRANTED: u32 = 7 << 20;
const MSI_WIDE: u32 = 1 << 23;
const MSIX_ENABLE: u32 = 1 << 31;
const MSIX_MASK: u32 = 1 << 30;

/// A capability with its vectors. MSI has a table too, which follows its registers.
struct Messages {
    at: u16,
    table: MsiX,
}

/// The interrupts of one function.
pub struct Interrupts {
    msi: Option<Messages>,
    msix: Option<Messages>,
    /// The region and the bytes of the device's MSI-X table.
    pub table_place: Option<(u32, Area)>,
    line: Option<Vector>,
    routes: Arc<Routes>,
    /// The kind that is on in the host, and its number of vectors.
    active: Option<(u32, usize)>,
    /// A bit for each active vector that has its eventfd.
    wired: u128,
}

/// The most MSI-X vectors that each of so many functions has in the guest.
pub fn vectors_max(functions: usize) -> u32 {
    u32::try_from(ALL_VECTORS_MAX / functions.max(1)).unwrap_or(0).clamp(1, VECTORS_MAX)
}

fn high_half(register: u32) -> u16 {
    u16::try_from(register >> 16).unwrap_or(0)
}

impl Interrupts {
    /// Keeps the registers of the capabilities at `msi` and `msix`. INTx leads to `pin` of the I/O APIC.
    pub fn new(
        device: &Device,
        shadow: &mut Shadow,
        (msi, msix): (Option<u16>, Option<u16>),
        routes: Arc<Routes>,
        (pin, vectors_max): (u8, u32),
    ) -> Self {
        let msi = msi.map(|at| {
            // Masks are optional, and the guest sees none.
            let first = device.register(at) & (HEADER | MSI_CAPABLE | MSI_WIDE);
            shadow.keep(at, first, MSI_ENABLE | MSI_GRANTED);
            let writable: &[u32] = if first & MSI_WIDE == 0 { &[!3, 0xFFFF] } else { &[!3, !0, 0xFFFF] };
            (at + 4..).step_by(4).zip(writable).for_each(|(at, bits)| shadow.keep(at, 0, *bits));
            Messages {
                at,
                table: MsiX::new(1 << (high_half(first & MSI_CAPABLE) >> 1).min(5), routes.clone()),
            }
        });
        let mut table_place = None;
        let msix = msix.map(|at| {
            let (first, place) = (device.register(at), device.register(at + 4));
            let last = first >> 16 & 0x7FF;
            let size = (u64::from(last) + 1) * ENTRY as u64;
            table_place = Some((place & 7, Area { start: (place & !7).into(), size }));
            let first = first & HEADER | last.min(vectors_max - 1) << 16;
            shadow.keep(at, first, MSIX_ENABLE | MSIX_MASK);
            Messages { at, table: MsiX::new(high_half(first) + 1, routes.clone()) }
        });
        let has_pin = device.register(LINE_REGISTER) & PIN != 0;
        let line = has_pin.then(|| routes.reserve_pin(pin)).flatten();
        let mut made = Self { msi, msix, table_place, line, routes, active: None, wired: 0 };
        made.follow(device, shadow);
        // The host cannot always give a device a line of its own.
        made.line.take_if(|_| made.active.is_none());
        shadow.keep(LINE_REGISTER, if made.line.is_some() { PIN_A } else { 0 }, 0xFF);
        made
    }

    /// The guest's MSI-X table.
    pub fn table(&mut self) -> Option<&mut MsiX> {
        self.msix.as_mut().map(|msix| &mut msix.table)
    }

    /// Applies what the guest has written to the capabilities and the table.
    pub fn follow(&mut self, device: &Device, shadow: &Shadow) {
        let mut wanted = self.line.as_ref().map(|_| (VFIO_PCI_INTX_IRQ_INDEX, 1));
        if let Some(count) = self.msi.as_mut().and_then(|msi| msi.follow_msi(shadow)) {
            wanted = Some((VFIO_PCI_MSI_IRQ_INDEX, count));
        }
        if let Some(Messages { at, table }) = &mut self.msix {
            table.set_control(high_half(shadow.get(*at)));
            wanted = table.is_enabled().then_some((VFIO_PCI_MSIX_IRQ_INDEX, table.count())).or(wanted);
        }
        if wanted != self.active {
            self.active.take().into_iter().for_each(|(kind, _)| device.silence(kind));
            let line = self.line.as_ref().and_then(Vector::fd).unwrap_or(-1);
            // A vector without an eventfd takes none of the host's, of which each processor has about 200.
            let event = |kind| if kind == VFIO_PCI_INTX_IRQ_INDEX { line } else { -1 };
            self.active = wanted.filter(|(kind, count)| device.signal(*kind, 0, &vec![event(*kind); *count]));
            self.wired = 0;
            if self.active != wanted {
                flight::note(Subject::Vm, "the host refuses the interrupts of a device");
            }
        }
        self.wire(device);
    }

    /// Gives each vector its eventfd when the guest first unmasks it.
    fn wire(&mut self, device: &Device) {
        let (kind, count, Some(Messages { table, .. })) = (match self.active {
            Some((kind @ VFIO_PCI_MSI_IRQ_INDEX, count)) => (kind, count, &mut self.msi),
            Some((kind @ VFIO_PCI_MSIX_IRQ_INDEX, count)) => (kind, count, &mut self.msix),
            _ => return,
        }) else {
            return;
        };
        for vector in (0..).take(count) {
            if self.wired >> vector & 1 == 1 || !table.is_unmasked(vector) {
                continue;
            }
            if table.connect(vector).is_some_and(|event| device.signal(kind, vector.into(), &[event])) {
                self.wired |= 1 << vector;
            } else {
                flight::note(Subject::Vm, "the host refuses a vector of a device");
            }
        }
    }

    /// Applies the guest's entry for the pin in the I/O APIC.
    pub fn route_line(&mut self, address: u64, data: u32, is_open: bool) {
        self.line.iter_mut().for_each(|line| line.connect(&self.routes, address, data, is_open));
    }

    /// Lets the line interrupt again.
    pub fn release_line(&self, device: &Device) {
        if self.active.is_some_and(|(kind, _)| kind == VFIO_PCI_INTX_IRQ_INDEX) {
            device.unmask_line();
        }
    }
}

impl Messages {
    /// Copies the registers of MSI to the table. Returns the number of vectors if MSI is on.
    fn follow_msi(&mut self, shadow: &Shadow) -> Option<usize> {
        let Self { at, table } = self;
        let first = shadow.get(*at);
        if first & MSI_ENABLE == 0 {
            table.set_control(0);
            return None;
        }
        let [low, second, third] = [4, 8, 12].map(|offset| shadow.get(*at + offset));
        let (high, data) = if first & MSI_WIDE == 0 { (0, second) } else { (second, third) };
        let count = table.count().min(1 << ((first & MSI_GRANTED) >> 20));
        // The device replaces the low bits of the data by the number of the vector.
        let low_bits = u32::try_from(count - 1).unwrap_or(0);
        for (index, vector) in (0..count).zip(0..) {
            table.write_table(index * ENTRY, &(u64::from(high) << 32 | u64::from(low)).to_le_bytes());
            table.write_table(index * ENTRY + 8, &u64::from(data & !low_bits | vector).to_le_bytes());
        }
        table.set_control(high_half(MSIX_ENABLE));
        Some(count)
    }
}
