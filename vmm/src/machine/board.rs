//! The part of a machine that does not depend on its disks, nics and sockets: the VM in the kernel, its
//! memory and its vCPUs. A spare creates it in advance.

use std::fs::File;

use blixard_vmm_api::VmConfig;
use blixard_vmm_api::config::VCPUS_MAX;
use blixard_vmm_api::migration::Incoming;
use blixard_vmm_api::template::{TEMPLATE_WORD, has_word};
use kvm_ioctls::VcpuFd;

use super::StartError;
use super::error::set;
use crate::arch::x86_64::capabilities;
use crate::arch::x86_64::cpuid::Template;
use crate::boot;
use crate::descriptors::Descriptors;
use crate::device_id::DeviceId;
use crate::extras::Extras;
use crate::kvm::{self, Vm};
use crate::memory::ram::Ram;
use crate::migration::receiver::Receiver;
use crate::slot::NamedDevices;
use crate::snapshot::restore::Restore;
use crate::vcpu_thread::{Pending, WaitingThread};
use crate::worker::Restored;
use crate::{memory, signals};

/// A VM with memory and vCPUs.
pub(crate) struct Board {
    pub vm: Vm,
    pub ram: Ram,
    pub pmems: NamedDevices,
    /// The CPUID that this host offers to the guest.
    pub template: Template,
    pub vcpus: Vec<VcpuFd>,
    /// The thread of the first vCPU.
    pub first_thread: WaitingThread,
    /// The first vCPU has run in a spare.
    pub first_has_run: bool,
}

impl Board {
    /// Creates the VM with its memory and its first vCPU. Without a source, memory is that for a boot. The
    /// KVM calls are in the order that avoids waiting in the kernel: see [`crate::kvm`].
    pub(crate) fn new(
        config: &VmConfig,
        given: &mut Descriptors,
        from: Option<&Source>,
        extras: Option<&Extras>,
        log_only: bool,
    ) -> Result<Self, StartError> {
        let kvm = kvm::open(given.take(&config.kvm)?)?;
        // Each CPUID instruction causes an exit on a host that is a VM itself, so another thread reads them.
        let template = Pending::new();
        let (host, result) = (kvm.clone(), template.clone());
        let read = Box::new(move || result.put(kvm::cpuid(&host)));
        let first_thread = signals::block().and_then(|_| WaitingThread::start(0, log_only, read));
        let first_thread = first_thread.map_err(set("the thread of the first vCPU"))?;
        let mut vm = Vm::new(kvm)?;
        let ram = ram(from, config, given)?;
        // Before the memory slots are set: KVM would otherwise give them a log that is never read.
        if let Some(extras) = extras.filter(|_| config.memory.write_rings) {
            (extras.use_rings)(&mut vm, ram.memory())?;
        }
        vm.set_memory(ram.memory(), ram.is_tracked())?;
        let pmems = match extras {
            Some(extras) => (extras.add_pmems)(config, given, &vm, ram.memory())?,
            None => vec![],
        };
        let vcpus = vec![vm.create_vcpu(0)?];
        Ok(Self { vm, ram, pmems, template: template.take()?, vcpus, first_thread, first_has_run: false })
    }

    /// Replaces memory that no guest has used.
    pub(crate) fn replace_memory(
        &mut self,
        config: &VmConfig,
        given: &mut Descriptors,
        from: &Source,
    ) -> Result<(), StartError> {
        self.vm.remove_memory(self.ram.memory())?;
        self.ram = ram(Some(from), config, given)?;
        Ok(self.vm.set_memory(self.ram.memory(), self.ram.is_tracked())?)
    }

    /// Adds the missing vCPUs, and chooses the CPUID of the guest.
    pub(crate) fn complete(&mut self, config: &VmConfig) -> Result<(), StartError> {
        let Self { vm, template, vcpus, .. } = self;
        template.set_vcpus(config.vcpus);
        // A VM that stays the same keeps its CPUID, and may be older than the baseline.
        let restored = Restored::of(config);
        if let Some(baseline) = config.cpu.as_ref().filter(|_| !restored.is_some_and(|how| how.same_vm)) {
            template.limit(baseline).map_err(StartError::Cpu)?;
            if let Some(promised) = template.arch_capabilities() {
                capabilities::check(promised, vm.arch_capabilities()?).map_err(StartError::Cpu)?;
            }
        }
        if restored.is_none() {
            template.show_name_and_caches(std::arch::x86_64::__cpuid);
        }
        for index in (0..config.vcpus.min(VCPUS_MAX)).skip(vcpus.len()) {
            vcpus.push(vm.create_vcpu(index)?);
        }
        // A guest with our init is Linux, which has kvmclock. A restored guest keeps the CPUID that it had.
        let has_init = config.guest.is_some() || has_word(&config.cmdline, TEMPLATE_WORD);
        if let Some(first) = vcpus.first().filter(|_| !has_init && restored.is_none()) {
            template.show_frequencies(first.get_tsc_khz().unwrap_or(0));
        }
        Ok(())
    }
}

fn ram(from: Option<&Source>, config: &VmConfig, given: &mut Descriptors) -> Result<Ram, StartError> {
    if let Some(Source::Snapshot(restore)) = from {
        return Ok(restore.memory(Restored::of(config).is_some_and(|how| how.same_vm))?);
    }
    let mut options = config.memory;
    // The daemons map the memory, so it needs a file.
    options.fork_ready |= !config.file_systems.is_empty();
    let file = config.memory_file.as_ref().map(|name| given.take(name)).transpose()?;
    let (memory, file) = memory::create_in(file.map(File::from), config.memory_mib, options)?;
    Ok(Ram::new(&memory, file, options))
}

/// Where the guest comes from.
pub(crate) enum Source {
    Kernel(boot::Files),
    Snapshot(Box<Restore>),
    Stream(Box<Receiver>),
}

impl Source {
    pub(crate) fn new(config: &VmConfig, given: &mut Descriptors) -> Result<Self, StartError> {
        if let Some(restore) = &config.restore {
            let (vcpus, memory) = (config.vcpus, config.memory_mib);
            let opened = Restore::open(restore, given, vcpus, memory, config.memory)?;
            return Ok(Self::Snapshot(Box::new(opened)));
        }
        if let Some(Incoming { id, stream }) = &config.incoming {
            return Ok(Self::Stream(Box::new(Receiver::open(given.take(stream)?, *id, config)?)));
        }
        let kernel = given.take(&config.kernel)?.into();
        let mut take =
            |name: &Option<String>| name.as_ref().map(|it| given.take(it).map(File::from)).transpose();
        Ok(Self::Kernel(boot::Files {
            kernel,
            initramfs: take(&config.initramfs)?,
            init: take(&config.init)?,
        }))
    }

    pub(super) fn in_order<T>(&self, devices: Vec<(DeviceId, T)>) -> Result<Vec<(DeviceId, T)>, StartError> {
        match self {
            Self::Kernel(_) => Ok(devices),
            Self::Snapshot(restore) => Ok(restore.in_order(devices)?),
            Self::Stream(receiver) => Ok(receiver.header.in_order(devices)?),
        }
    }

    pub(super) fn boot_timer(&self, config: &VmConfig) -> bool {
        match self {
            Self::Kernel(_) => config.boot_timer,
            Self::Snapshot(restore) => restore.boot_timer(),
            Self::Stream(receiver) => receiver.header.boot_timer(),
        }
    }
}
