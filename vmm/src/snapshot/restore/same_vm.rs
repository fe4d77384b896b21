//! The parts of a restore for a VM that stays the same: one that was suspended, or is received.

use blixard_vmm_api::VmConfig;
use kvm_ioctls::VcpuFd;

use super::{Restore, sections, set_tsc_frequency};
use crate::arch::x86_64::cpuid::Template;
use crate::kvm::Vm;
use crate::layout::MIB;
use crate::snapshot::file::State;
use crate::snapshot::restore_error::RestoreError;
use crate::snapshot::save::{MASK_SECTION, REPORTS_SECTION, connections_section};
use crate::snapshot::working_set::WorkingSet;
use crate::virtio::block::Block;
use crate::worker::Machine;

impl Restore {
    /// Restores a state from a migration stream, which also carries the memory.
    ///
    /// # Errors
    /// It does not fit the configuration.
    pub fn received(mut state: State, config: &VmConfig) -> Result<Self, RestoreError> {
        let (machine, memory) = sections(&mut state)?;
        let restore = Self {
            state,
            machine,
            memory,
            file: None,
            working_set: WorkingSet::default(),
            // The time stamp counter stands still too, and the guest compares the two clocks.
            clock_went_on: false,
            is_template: false,
            options: config.memory,
        };
        restore.check(config.vcpus, u64::from(config.memory_mib) * MIB)?;
        Ok(restore)
    }

    /// Whether both states have the same vCPUs, memory and devices.
    pub fn has_machine_of(&self, other: &Self) -> bool {
        self.machine == other.machine
    }

    /// Checks that this host has the guest's CPUID, capabilities and time stamp frequency. Only the frequency
    /// of the `first` vCPU is set.
    ///
    /// # Errors
    /// It lacks one of them.
    pub fn check_processor(&mut self, vm: &Vm, first: &VcpuFd, host: &Template) -> Result<(), RestoreError> {
        let template = self.template(host)?;
        let state = self.vcpu_state(vm, 0, &template)?;
        set_tsc_frequency(vm, first, 0, state.tsc_khz())
    }

    /// Restores what a copy of the VM would not get. Follows [`Self::devices`]. Returns whether init's
    /// reports were there, which older versions did not save.
    ///
    /// # Errors
    /// A section is refused, or a disk cannot have the block size that the guest knows.
    pub(crate) fn same_vm<P>(&mut self, machine: &mut Machine<P>) -> Result<bool, RestoreError> {
        for slot in &mut machine.slots {
            let section = connections_section(&slot.name);
            self.state.take_optional(&section, |from| slot.device.restore_connections(from))?;
            if let Some(disk) = slot.device.as_kind::<Block>() {
                let kept = disk.keep_block_size(slot.transport.saved_block_size());
                kept.map_err(|error| RestoreError::Machine(format!("device {}: {error}", slot.name)))?;
            }
        }
        self.state.take_optional(MASK_SECTION, |from| machine.log_mask.restore(from))?;
        Ok(self.state.take_optional(REPORTS_SECTION, |from| machine.guest.restore_reports(from))?.is_some())
    }
}
