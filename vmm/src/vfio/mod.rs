//! PCI functions of the host that the guest drives itself, through inherited descriptors of VFIO.
//!
//! ```text
//!   configuration space ── `shadow` has BARs and interrupts ──► the kernel filters the rest ──► device
//!   BARs ── memory slots of KVM; the pages of the MSI-X table and small BARs cause exits ─────► device
//!   local APIC ◄── irqfd ◄── eventfd ◄── MSI-X, MSI or INTx ─────────────────────────────────── device
//!   guest memory, pinned ◄── IOMMU ◄── DMA ──────────────────────────────────────────────────── device
//! ```

mod bars;
mod function;
mod interrupts;
mod kernel;
mod shadow;
#[cfg(test)]
mod test;

use std::io;
use std::sync::Arc;

use blixard_vmm_api::config::{HOST_FUNCTIONS_MAX, PassthroughConfig};
use kvm_ioctls::VmFd;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use self::function::HostFunction;
use self::kernel::{Container, Device, Slots};
use crate::arch::x86_64::acpi::HostDevices;
use crate::descriptors::{DescriptorError, Descriptors};
use crate::devices::ioapic::IoApic;
use crate::interrupt::Routes;
use crate::layout::{Area, EVENT_PIN, IOAPIC_PINS};
use crate::pci::Function;
use crate::virtio::device::GuestMemory;

// Each function has a pin of its own, from the last one downwards.
const _: () = assert!(HOST_FUNCTIONS_MAX < (IOAPIC_PINS - EVENT_PIN) as usize);

/// Why the guest cannot get the functions.
#[derive(Debug, thiserror::Error)]
pub enum VfioError {
    /// A descriptor is missing.
    #[error(transparent)]
    Descriptor(#[from] DescriptorError),
    /// A call failed.
    #[error("cannot {0}")]
    Call(&'static str, #[source] io::Error),
    /// The BARs are too large.
    #[error("the memory of the devices does not fit below {0} bits of address")]
    NoRoom(u32),
}

/// The host's functions of one VM.
pub struct Passthrough {
    functions: Vec<Arc<HostFunction>>,
    window: Option<Area>,
}

impl Passthrough {
    /// Pins `memory` for DMA, and places the BARs below `address_bits` bits of address.
    ///
    /// # Errors
    /// See [`VfioError`].
    // Out of line, so that other VMs have neither its stack nor its code among the pages of their start.
    #[cold]
    #[inline(never)]
    pub fn new(
        config: &PassthroughConfig,
        given: &mut Descriptors,
        (vm, routes): (&Arc<VmFd>, &Arc<Routes>),
        memory: &GuestMemory,
        address_bits: u32,
    ) -> Result<Self, VfioError> {
        let (mut groups, mut devices) = (vec![], vec![]);
        for name in &config.groups {
            groups.push(given.take(name)?);
        }
        let container = Container::new(given.take(&config.container)?, groups, vm, memory)?;
        for name in &config.functions {
            devices.push(Device::new(given.take(name)?)?);
        }
        let mut bars: Vec<_> = devices.iter().map(bars::of).collect();
        let ram_end = memory.iter().map(|region| region.start_addr().0 + region.len()).max().unwrap_or(0);
        let window = bars::place(bars.iter_mut().flatten().collect(), ram_end, address_bits)?;
        let first_slot = u32::try_from(memory.num_regions()).unwrap_or(u32::MAX);
        let slots = Arc::new(Slots::new(vm.clone(), first_slot, window, container));
        let vectors_max = interrupts::vectors_max(devices.len());
        let function = |((device, bars), pin)| {
            Arc::new(HostFunction::new(device, bars, Some(slots.clone()), routes.clone(), (pin, vectors_max)))
        };
        Ok(Self { functions: devices.into_iter().zip(bars).zip(pins()).map(function).collect(), window })
    }

    /// Connects the interrupt lines, and appends the functions to those of the bus.
    pub fn plug(&self, ioapic: &IoApic, bus: &mut Vec<Arc<dyn Function>>) {
        for (function, pin) in self.functions.iter().zip(pins()) {
            ioapic.attach(pin, function.clone());
            bus.push(function.clone());
        }
    }

    /// What the ACPI tables must say, if `others` functions come first on the bus.
    pub fn description(&self, others: usize) -> HostDevices {
        let first = u8::try_from(others + 1).unwrap_or(0);
        HostDevices { window: self.window, pins: (first..).zip(pins().take(self.functions.len())).collect() }
    }
}

fn pins() -> impl Iterator<Item = u8> {
    (0..IOAPIC_PINS).rev()
}
