//! KVM as the processor of a VM, and the requests that need its log of written pages.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use blixard_vmm_api::control::Reply;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::snapshot::{PRE_COPY_PIECE, SnapshotMade};

use super::pause::refused;
use super::{Machine, Processor};
use crate::arch::x86_64::cpuid::Template;
use crate::arch::x86_64::vcpu_state::VcpuState;
use crate::kvm::Vm;
use crate::poll::Poll;
use crate::snapshot::file::StateWriter;
use crate::snapshot::save::{self, AddSection, ProcessorState, SaveError};
use crate::snapshot::working_set::WorkingSet;
use crate::snapshot::{Id, plain};
use crate::vcpu::Vcpus;
use crate::vcpu_stats::VcpuStats;

/// The VM in the kernel and its vCPUs.
pub(crate) struct Kvm {
    pub(crate) vm: Vm,
    /// The CPUID that vCPUs were promised.
    pub(crate) template: Arc<Template>,
    /// What the guest reads in `IA32_ARCH_CAPABILITIES`, if it has that register.
    pub(crate) capabilities: Option<u64>,
    pub(crate) vcpus: Vcpus,
}

impl Kvm {
    pub(super) fn features(&self) -> CpuBaseline {
        CpuBaseline { arch_capabilities: self.capabilities, ..self.template.baseline() }
    }

    fn save_vcpus(&self) -> Result<Vec<VcpuState>, SaveError> {
        Ok(self.vcpus.save(self.vm.host_state(&self.template)?)?)
    }
}

impl Processor for Kvm {
    const THROTTLE_PERIOD: Duration = Duration::from_millis(30);

    fn pause(&self) {
        self.vcpus.pause();
    }

    fn resume(&self) {
        self.vcpus.resume();
    }

    fn stats(&self) -> &[Arc<VcpuStats>] {
        self.vcpus.stats()
    }

    fn save(
        machine: &mut Machine<Self>,
        id: Id,
        [state, memory]: [&File; 2],
    ) -> Result<SnapshotMade, SaveError> {
        let vcpus = machine.processor.save_vcpus()?;
        let bytes = machine.ram.write_full(&machine.processor.vm, memory)?;
        save::write(machine.kvm_state(&vcpus, id)?, id, bytes, state)
    }

    fn state(machine: &Machine<Self>, id: Id) -> Result<StateWriter, SaveError> {
        machine.kvm_state(&machine.processor.save_vcpus()?, id)
    }

    fn working_set(machine: &mut Machine<Self>) -> Result<WorkingSet, SaveError> {
        machine.ram.working_set(&machine.processor.vm)?.ok_or(SaveError::Descriptors(
            "no working set was recorded: restore the VM with memory.track_writes",
        ))
    }

    fn on_kvm(machine: &mut Machine<Self>) -> Option<&mut Machine<Kvm>> {
        Some(machine)
    }
}

impl Machine<Kvm> {
    fn kvm_state(&self, vcpus: &[VcpuState], id: Id) -> Result<StateWriter, SaveError> {
        let clock = self.processor.vm.clock()?;
        let sections = &|section: AddSection<'_>| {
            section("cpu", &|to| self.processor.template.save(to));
            section("clock", &|to| plain::write(to, &clock));
            for (index, vcpu) in vcpus.iter().enumerate() {
                section(&format!("vcpu.{index}"), &|to| vcpu.save(to));
            }
        };
        let vcpus = u8::try_from(vcpus.len()).unwrap_or(u8::MAX);
        Ok(self.state(ProcessorState { vcpus, sections }, id))
    }

    /// Copies a piece of memory. Only the first call pauses the VM, for a moment. A guest that writes too
    /// fast runs only between two calls.
    pub(super) fn pre_copy(&mut self, given: Vec<OwnedFd>, poll: &mut Poll) -> Reply {
        match self.copy_piece(given, poll) {
            Ok(left_bytes) => Reply::PreCopied { left_bytes },
            Err(error) => {
                // The client may go on copying disks, so their written pieces stay.
                self.ram.forget_pre_copy();
                self.end_unused_tracking();
                self.pre_copy_pause_us = 0;
                refused(&error)
            }
        }
    }

    fn copy_piece(&mut self, mut given: Vec<OwnedFd>, poll: &mut Poll) -> Result<u64, SaveError> {
        let file = given.pop().map(File::from).filter(save::is_regular);
        let file = file.ok_or(SaveError::Descriptors("the memory file must be a regular file"))?;
        if !self.ram.pre_copies_to(&file)? {
            self.ram.prepare_pre_copy(&self.processor.vm)?;
            let ((), pause_us) = self.while_paused(poll, |_| Ok(()))?;
            self.ram.begin_pre_copy(&self.processor.vm, file)?;
            self.pre_copy_pause_us = pause_us.unwrap_or(0);
        }
        let held_pieces = self.ram.held_pieces();
        if held_pieces > 0 {
            self.hold_vcpus(true);
        }
        self.slots.iter().for_each(|slot| slot.device.collect_writes());
        let mut left = self.ram.pre_copy(&self.processor.vm);
        for _ in 1..held_pieces {
            if left.as_ref().is_ok_and(|left| *left > PRE_COPY_PIECE) {
                left = self.ram.pre_copy(&self.processor.vm);
            }
        }
        if held_pieces > 0 {
            self.hold_vcpus(false);
        }
        Ok(left?)
    }
}
