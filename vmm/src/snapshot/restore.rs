//! Restores the state of a snapshot into a fresh VM. Everything is checked before a vCPU runs.
//!
//! ```text
//!   open ──► memory ──► device order ──► cpu, clock, vCPUs ──► device registers ──► finish: nothing left
//! ```

mod mapping;
mod same_vm;

use std::fs::File;
use std::sync::Arc;

use blixard_vmm_api::snapshot::{MemoryConfig, RestoreConfig};
use kvm_bindings::kvm_clock_data;
use kvm_ioctls::VcpuFd;

use super::codec::Reader;
use super::file::{FileError, State};
use super::plain;
use super::restore_error::RestoreError;
use super::save::{device_section, optional_section};
use super::sections::{Machine, Memory};
use super::working_set::WorkingSet;
use crate::arch::x86_64::cpuid::Template;
use crate::arch::x86_64::vcpu_state::{VcpuState, VcpuStateError};
use crate::arch::x86_64::{capabilities, tsc};
use crate::bus::Bus;
use crate::descriptors::Descriptors;
use crate::device_id::DeviceId;
use crate::kvm::Vm;
use crate::layout::MIB;
use crate::memory::pages::Extent;
use crate::worker::Slot;

/// Deviation of the time stamp frequency that KVM ignores, in parts per million.
const TSC_TOLERANCE_PPM: u64 = 250;

/// A snapshot that is being restored.
pub struct Restore {
    state: State,
    machine: Machine,
    memory: Memory,
    /// The memory file. A VM that is received has none.
    file: Option<Arc<File>>,
    working_set: WorkingSet,
    clock_went_on: bool,
    is_template: bool,
    options: MemoryConfig,
}

fn sections(state: &mut State) -> Result<(Machine, Memory), FileError> {
    let machine = state.take("machine", Machine::restore)?;
    let memory = state.take("memory", Memory::restore)?;
    Ok((machine, memory))
}

impl Restore {
    /// Reads the state file and compares it with the memory file and the configuration.
    ///
    /// # Errors
    /// They are refused, or do not belong together.
    pub fn open(
        config: &RestoreConfig,
        given: &mut Descriptors,
        vcpus: u8,
        memory_mib: u32,
        options: MemoryConfig,
    ) -> Result<Self, RestoreError> {
        let mut state = State::read_from(&given.take(&config.snapshot.state)?.into())?;
        let file = Some(Arc::new(given.take(&config.snapshot.memory)?.into()));
        let (machine, memory) = sections(&mut state)?;
        let working_set = match &config.working_set {
            Some(name) => WorkingSet::read_from(&given.take(name)?.into(), machine.memory / 4096)?,
            None => WorkingSet::default(),
        };
        let (clock_went_on, is_template) = (config.clock_went_on, config.template);
        let restore = Self { state, machine, memory, file, working_set, clock_went_on, is_template, options };
        restore.check(vcpus, u64::from(memory_mib) * MIB)?;
        Ok(restore)
    }

    fn check(&self, vcpus: u8, memory: u64) -> Result<(), RestoreError> {
        let Machine { vcpus: saved_vcpus, memory: saved_memory, .. } = &self.machine;
        if *saved_vcpus != vcpus {
            let what = format!("{saved_vcpus} vCPUs, {vcpus} are configured");
            return Err(RestoreError::Machine(what));
        }
        if *saved_memory != memory {
            let what = format!("{} bytes of memory, {memory} are configured", saved_memory);
            return Err(RestoreError::Machine(what));
        }
        if let Some(file) = &self.file {
            let metadata = file.metadata().map_err(RestoreError::ReadMemory)?;
            if !metadata.is_file() || metadata.len() != memory {
                let what = format!("{} bytes, the snapshot has {memory} bytes of memory", metadata.len());
                return Err(RestoreError::MemoryFile(what));
            }
        }
        Ok(())
    }

    /// The sections that are not restored yet.
    pub fn state(&mut self) -> &mut State {
        &mut self.state
    }

    /// The configured devices, in the order in which the guest knows them. A balloon that it does not know is
    /// left out, because the guest can do without: agents of older versions configured none.
    ///
    /// # Errors
    /// One is not in the snapshot, or one of the snapshot is not configured.
    pub fn in_order<T>(&self, mut devices: Vec<(DeviceId, T)>) -> Result<Vec<(DeviceId, T)>, RestoreError> {
        if self.is_template {
            let (saved, configured) = (self.machine.devices.len(), devices.len());
            let differs = || RestoreError::Machine(format!("{saved} devices, {configured} are configured"));
            return if saved == configured { Ok(devices) } else { Err(differs()) };
        }
        let mut ordered = Vec::with_capacity(devices.len());
        for name in &self.machine.devices {
            let Some(at) = devices.iter().position(|(id, _)| id.to_string() == *name) else {
                return Err(RestoreError::Machine(format!("device {name} is not configured")));
            };
            ordered.push(devices.swap_remove(at));
        }
        devices.retain(|(id, _)| *id != DeviceId::Balloon);
        match devices.first() {
            Some((id, _)) => Err(RestoreError::Machine(format!("device {id} is not in the snapshot"))),
            None => Ok(ordered),
        }
    }

    /// Whether there is a boot timer.
    pub fn boot_timer(&self) -> bool {
        self.machine.boot_timer
    }

    /// The CPUID that the guest was promised.
    ///
    /// # Errors
    /// This host lacks a part of it.
    pub fn template(&mut self, host: &Template) -> Result<Template, RestoreError> {
        let vcpus = self.machine.vcpus;
        let read = |from: &mut Reader<'_>| {
            let saved = Template::restore(from, vcpus)?;
            saved.check_on(host).map(|()| saved)
        };
        Ok(self.state.take("cpu", read)?)
    }

    /// The id of the snapshot.
    pub fn id(&self) -> super::Id {
        self.memory.id
    }

    /// The pages that the trial start of a template has read or written.
    pub fn touched(&self) -> &[Extent] {
        &self.working_set.touched
    }

    /// Gives the first vCPU of a spare its CPUID and the registers that describe its features. KVM refuses to
    /// change these after the vCPU has run, and the template's may differ from the host's.
    ///
    /// # Errors
    /// This host lacks a part of them.
    pub fn set_first_features(
        &mut self,
        vm: &Vm,
        vcpu: &VcpuFd,
        host: &Template,
    ) -> Result<(), RestoreError> {
        let template = self.template(host)?;
        let (state, features) = (self.vcpu_state(vm, 0, &template)?, vm.feature_msrs()?);
        set_cpuid(vcpu, 0, &template)?;
        state.set_some_msrs(vcpu, |msr| features.as_slice().contains(&msr)).map_err(of_vcpu(0))
    }

    /// The state of a vCPU, if this host keeps what it promises about vulnerabilities.
    fn vcpu_state(&mut self, vm: &Vm, index: usize, template: &Template) -> Result<VcpuState, RestoreError> {
        let mut state = self.state.take(&format!("vcpu.{index}"), VcpuState::restore)?;
        // Older versions saved all registers that KVM lists.
        state.retain_msrs(|msr| template.has_msr(msr));
        for promised in state.arch_capabilities().filter(|_| template.has_arch_capabilities()) {
            let kept = capabilities::check(promised, vm.arch_capabilities()?);
            kept.map_err(|error| of_vcpu(index)(error.into()))?;
        }
        Ok(state)
    }

    /// Restores vCPUs and clock. With `first_has_run`, the first vCPU keeps its CPUID.
    ///
    /// # Errors
    /// This host does not accept their state.
    pub fn vcpus(
        &mut self,
        vm: &Vm,
        vcpus: &[VcpuFd],
        template: &Template,
        first_has_run: bool,
    ) -> Result<(), RestoreError> {
        let clock: kvm_clock_data = self.state.take("clock", |from| plain::read(from, "clock"))?;
        let host = vm.host_state(template)?;
        let mut states = Vec::with_capacity(vcpus.len());
        for (index, vcpu) in vcpus.iter().enumerate() {
            let state = self.vcpu_state(vm, index, template)?;
            if index > 0 || !first_has_run {
                set_cpuid(vcpu, index, template)?;
            }
            set_tsc_frequency(vm, vcpu, index, state.tsc_khz())?;
            states.push(state);
        }
        tsc::restore(vcpus, &states).map_err(of_vcpu(0))?;
        for (index, (state, vcpu)) in states.iter().zip(vcpus).enumerate() {
            state.set(vcpu, &host).map_err(of_vcpu(index))?;
        }
        // After the vCPUs, because the clock starts from their time stamp counters.
        vm.set_clock(&clock, self.clock_went_on).map_err(RestoreError::Clock)
    }

    /// Restores the registers of all devices. The I/O thread activates those that were active when it starts.
    ///
    /// # Errors
    /// A section is refused.
    pub fn devices(&mut self, bus: &Bus, slots: &mut [Slot]) -> Result<(), RestoreError> {
        self.state.take("serial", |from| bus.serial.restore(from))?;
        self.state.take("ioapic", |from| bus.ioapic.restore(from))?;
        bus.serial.raise();
        self.state.take("pci", |from| bus.pci.restore(from))?;
        for (slot, name) in slots.iter_mut().zip(&self.machine.devices) {
            let Slot { device, transport, .. } = slot;
            let restore = |from: &mut Reader<'_>| {
                transport.restore(from)?;
                device.restore(from)
            };
            self.state.take(&device_section(name), restore)?;
            self.state.take_optional(&optional_section(name), |from| device.restore_optional(from))?;
            // A VM that boots instead does not send discards, each of which its kernel would log as an error.
            if self.is_template && transport.lacks_discard() {
                return Err(RestoreError::Machine(format!("device {} cannot discard", slot.name)));
            }
        }
        Ok(())
    }

    /// Ends the restore. Returns whether init had reported ready.
    ///
    /// # Errors
    /// The snapshot has a section that this program does not know.
    pub fn finish(&mut self) -> Result<bool, RestoreError> {
        let ready = self.state.take_optional("guest", |from| from.bool("ready"))?;
        self.state.finish()?;
        Ok(ready.unwrap_or(false))
    }
}

fn set_cpuid(vcpu: &VcpuFd, index: usize, template: &Template) -> Result<(), RestoreError> {
    let failed = |source| RestoreError::Vcpu { index, source };
    let cpuid = template.for_vcpu(u8::try_from(index).unwrap_or(u8::MAX));
    let cpuid = cpuid.map_err(|_| failed(VcpuStateError::List))?;
    vcpu.set_cpuid2(&cpuid).map_err(|source| failed(VcpuStateError::Call { call: "KVM_SET_CPUID2", source }))
}

fn of_vcpu(index: usize) -> impl Fn(VcpuStateError) -> RestoreError {
    move |source| RestoreError::Vcpu { index, source }
}

fn set_tsc_frequency(vm: &Vm, vcpu: &VcpuFd, index: usize, saved: u32) -> Result<(), RestoreError> {
    let failed =
        |call| move |source| RestoreError::Vcpu { index, source: VcpuStateError::Call { call, source } };
    let here = vcpu.get_tsc_khz().map_err(failed("KVM_GET_TSC_KHZ"))?;
    let deviation = u64::from(saved.abs_diff(here)) * 1_000_000;
    if deviation > u64::from(here) * TSC_TOLERANCE_PPM {
        if !vm.scales_tsc() {
            return Err(RestoreError::Tsc { index, saved, host: here });
        }
        vcpu.set_tsc_khz(saved).map_err(failed("KVM_SET_TSC_KHZ"))?;
    }
    Ok(())
}
