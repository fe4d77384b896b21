//! The part of a machine that does not depend on its disks, nics and sockets: the VM in the kernel, its
//! memory and its vCPUs. A spare creates it in advance.

use std::fs::File;

use blixard_vmm_api::VmConfig;
use blixard_vmm_api::config::VCPUS_MAX;
use blixard_vmm_api::migration::Incoming;
use blixard_vmm_api::template::{TEMPLATE_WORD, has_word};
use kvm_ioctls::VcpuFd;

use super::StartError;
use crate::arch::x86_64::capabilities;
use crate::arch::x86_64::cpuid::Template;
use crate::boot;
use crate::descriptors::Descriptors;
use crate::device_id::DeviceId;
use crate::extras::Extras;
use crate::kvm::{KvmError, Vm};
use crate::memory;
use crate::memory::ram::Ram;
use crate::migration::receiver::Receiver;
use crate::slot::NamedDevices;
use crate::snapshot::restore::Restore;
use crate::vcpu_thread::WaitingThread;
use crate::worker::Restored;

/// A VM with memory and vCPUs.
pub(crate) struct Board {
    pub vm: Vm,
    pub ram: Ram,
    pub pmems: NamedDevices,
    /// The CPUID that this host offers to the guest.
    pub template: Template,
    pub vcpus: Vec<VcpuFd>,
    /// Set if the first vCPU has run in a spare.
    pub first_thread: Option<WaitingThread>,
}

impl Board {
    /// The KVM calls are in the order that avoids waiting in the kernel: see [`crate::kvm`].
    pub(crate) fn new(
        config: &VmConfig,
        given: &mut Descriptors,
        from: &Source,
        extras: Option<&Extras>,
    ) -> Result<Self, StartError> {
        let mut vm = Vm::new(given.take(&config.kvm)?)?;
        let ram = from.ram(config, given)?;
        // Before the memory slots are set: KVM would otherwise give them a log that is never read.
        if let Some(extras) = extras.filter(|_| config.memory.write_rings) {
            (extras.use_rings)(&mut vm, ram.memory())?;
        }
        vm.set_memory(ram.memory(), ram.is_tracked())?;
        let pmems = match extras {
            Some(extras) => (extras.add_pmems)(config, given, &vm, ram.memory())?,
            None => vec![],
        };
        let mut template = vm.cpuid(config.vcpus)?;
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
        let vcpus: Result<Vec<VcpuFd>, KvmError> =
            (0..config.vcpus.min(VCPUS_MAX)).map(|index| vm.create_vcpu(index)).collect();
        let vcpus = vcpus?;
        // A guest with our init is Linux, which has kvmclock. A restored guest keeps the CPUID that it had.
        let has_init = config.guest.is_some() || has_word(&config.cmdline, TEMPLATE_WORD);
        if let Some(first) = vcpus.first().filter(|_| !has_init && restored.is_none()) {
            template.show_frequencies(first.get_tsc_khz().unwrap_or(0));
        }
        Ok(Self { vm, ram, pmems, template, vcpus, first_thread: None })
    }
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

    fn ram(&self, config: &VmConfig, given: &mut Descriptors) -> Result<Ram, StartError> {
        match self {
            Self::Kernel(_) | Self::Stream(_) => {
                let mut options = config.memory;
                // The daemons map the memory, so it needs a file.
                options.fork_ready |= !config.file_systems.is_empty();
                let file = config.memory_file.as_ref().map(|name| given.take(name)).transpose()?;
                let (memory, file) = memory::create_in(file.map(File::from), config.memory_mib, options)?;
                Ok(Ram::new(&memory, file, options))
            }
            Self::Snapshot(restore) => {
                Ok(restore.memory(Restored::of(config).is_some_and(|how| how.same_vm))?)
            }
        }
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
