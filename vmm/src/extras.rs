//! What only the developer front end offers: persistent memory, and rings for written pages. `blixard-vmm`
//! does not use [`ALL`], so the linker leaves this code out of the VMM that agents start.

use std::sync::Arc;

use blixard_vmm_api::VmConfig;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use crate::descriptors::Descriptors;
use crate::device_id::DeviceId;
use crate::kvm::{KvmError, Vm};
use crate::memory::rings::Rings;
use crate::slot::NamedDevices;
use crate::virtio::device::GuestMemory;
use crate::virtio::pmem::Pmem;
use crate::{StartError, layout};

/// The functions behind these parts of a configuration.
pub struct Extras {
    pub(crate) use_rings: fn(&mut Vm, &GuestMemory) -> Result<(), KvmError>,
    pub(crate) add_pmems:
        fn(&VmConfig, &mut Descriptors, &Vm, &GuestMemory) -> Result<NamedDevices, StartError>,
}

/// All of them.
pub const ALL: Extras = Extras { use_rings, add_pmems };

/// The first field of `config` that needs them.
pub(crate) fn needed_for(config: &VmConfig) -> Option<&'static str> {
    let fields = [("pmem", !config.pmem.is_empty()), ("memory.write_rings", config.memory.write_rings)];
    fields.into_iter().find_map(|(field, needed)| needed.then_some(field))
}

fn use_rings(vm: &mut Vm, memory: &GuestMemory) -> Result<(), KvmError> {
    let rings = Rings::new(vm.fd().clone(), memory)?;
    vm.use_rings(Arc::new(rings));
    Ok(())
}

/// Places persistent memories above guest memory, in the order of the configuration.
fn add_pmems(
    config: &VmConfig,
    given: &mut Descriptors,
    vm: &Vm,
    memory: &GuestMemory,
) -> Result<NamedDevices, StartError> {
    let mut end = memory.iter().map(|region| region.start_addr().0 + region.len()).max().unwrap_or(0);
    let mut pmems: NamedDevices = vec![];
    for (slot, pmem) in (u32::try_from(memory.num_regions()).unwrap_or(u32::MAX)..).zip(&config.pmem) {
        let refused = |source| StartError::Pmem { id: pmem.id.clone(), source };
        let mut device = Pmem::new(given.take(&pmem.backing)?, pmem.read_only).map_err(refused)?;
        let start = layout::pmem_start(end).ok_or_else(|| StartError::PmemPlace(pmem.id.clone()))?;
        let mapping = device.place(start);
        vm.add_pmem(slot, start, mapping)?;
        end = start.saturating_add(mapping.length);
        pmems.push((DeviceId::Pmem(pmem.id.clone()), Box::new(device)));
    }
    Ok(pmems)
}
