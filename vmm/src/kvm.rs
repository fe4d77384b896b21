//! The VM in the kernel, created through an inherited descriptor of `/dev/kvm`.
//!
//! The order of calls decides how long a VM takes to start. The split interrupt controller and memory slots
//! come first, and there is no PIT: after `KVM_CREATE_IRQCHIP` or `KVM_CREATE_PIT2`, a new memory slot waits
//! for milliseconds.

use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd};
use std::sync::Arc;

use blixard_vmm_api::cpu::CpuBaseline;
use kvm_bindings::{
    KVM_API_VERSION, KVM_CAP_PMU_CAPABILITY, KVM_CAP_SPLIT_IRQCHIP, KVM_CLOCK_REALTIME,
    KVM_MAX_CPUID_ENTRIES, KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, KVM_PMU_CAP_DISABLE, MsrList, Msrs,
    kvm_clock_data, kvm_enable_cap, kvm_msr_entry, kvm_userspace_memory_region,
};
use kvm_ioctls::{Cap, Kvm, VcpuFd, VmFd};
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use crate::arch::x86_64::cpuid::Template;
use crate::arch::x86_64::registers::MSR_MTRR_DEF_TYPE;
use crate::arch::x86_64::vcpu_state::HostState;
use crate::arch::x86_64::{capabilities, errata};
use crate::layout::{IOAPIC_PINS, KVM_TSS};
use crate::memory::rings::{RingsError, WriteRings};
use crate::virtio::device::GuestMemory;
use crate::virtio::pmem::Mapping;

/// Why a call to KVM fails.
#[derive(Debug, thiserror::Error)]
pub enum KvmError {
    /// The descriptor is not `/dev/kvm`, or its API has another version.
    #[error("kvm: the descriptor has API version {0}, {KVM_API_VERSION} is needed: is it /dev/kvm?")]
    Version(i32),
    /// A call failed.
    #[error("kvm: {call}")]
    Call {
        /// The call.
        call: &'static str,
        /// The system's error.
        #[source]
        source: kvm_ioctls::Error,
    },
    /// KVM cannot record written pages in rings.
    #[error(transparent)]
    Rings(#[from] RingsError),
}

fn failed(call: &'static str) -> impl FnOnce(kvm_ioctls::Error) -> KvmError {
    move |source| KvmError::Call { call, source }
}

/// Takes over a descriptor of `/dev/kvm`.
///
/// # Errors
/// It is another file.
pub fn open(kvm: OwnedFd) -> Result<Arc<Kvm>, KvmError> {
    // SAFETY: ownership of the descriptor moves from `kvm` to the new value.
    let kvm = unsafe { Kvm::from_raw_fd(kvm.into_raw_fd()) };
    let version = kvm.get_api_version();
    if u32::try_from(version) != Ok(KVM_API_VERSION) {
        return Err(KvmError::Version(version));
    }
    Ok(Arc::new(kvm))
}

/// The CPUID that this host can offer to a guest with one vCPU.
///
/// # Errors
/// The kernel refuses.
pub fn cpuid(kvm: &Kvm) -> Result<Template, KvmError> {
    let supported =
        kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES).map_err(failed("KVM_GET_SUPPORTED_CPUID"))?;
    Ok(Template::new(supported.as_slice(), 1, kvm.check_extension(Cap::TscDeadlineTimer)))
}

/// A VM without vCPUs.
pub struct Vm {
    kvm: Arc<Kvm>,
    fd: Arc<VmFd>,
    rings: Option<Arc<dyn WriteRings>>,
}

impl Vm {
    /// Creates a VM. KVM emulates its local APICs, and this process its I/O APIC.
    ///
    /// # Errors
    /// The kernel lacks something.
    pub fn new(kvm: Arc<Kvm>) -> Result<Self, KvmError> {
        let fd = loop {
            match kvm.create_vm() {
                // The kernel locks all mappings of the process for a moment, and gives up when a signal
                // arrives.
                Err(error) if error.errno() == libc::EINTR => {}
                result => break result.map_err(failed("KVM_CREATE_VM"))?,
            }
        };
        let pins = kvm_enable_cap {
            cap: KVM_CAP_SPLIT_IRQCHIP,
            args: [IOAPIC_PINS.into(), 0, 0, 0],
            ..Default::default()
        };
        fd.enable_cap(&pins).map_err(failed("enable KVM_CAP_SPLIT_IRQCHIP"))?;
        // CPUID cannot hide AMD's four legacy counters. KVM lacks this capability before Linux 5.18, and
        // where it gives no guest any counters.
        if fd.check_extension_raw(KVM_CAP_PMU_CAPABILITY.into()) > 0 {
            let args = [KVM_PMU_CAP_DISABLE.into(), 0, 0, 0];
            let no_counters = kvm_enable_cap { cap: KVM_CAP_PMU_CAPABILITY, args, ..Default::default() };
            fd.enable_cap(&no_counters).map_err(failed("enable KVM_CAP_PMU_CAPABILITY"))?;
        }
        fd.set_tss_address(KVM_TSS).map_err(failed("KVM_SET_TSS_ADDR"))?;
        Ok(Self { kvm, fd: Arc::new(fd), rings: None })
    }

    /// The VM's descriptor, for interrupts and I/O events.
    pub fn fd(&self) -> &Arc<VmFd> {
        &self.fd
    }

    /// Gives the VM its memory before vCPUs exist. Later calls change whether writes to it are logged.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn set_memory(&self, memory: &GuestMemory, log_writes: bool) -> Result<(), KvmError> {
        for (slot, region) in (0..).zip(memory.iter()) {
            let slot = kvm_userspace_memory_region {
                slot,
                flags: if log_writes { KVM_MEM_LOG_DIRTY_PAGES } else { 0 },
                guest_phys_addr: region.start_addr().0,
                memory_size: region.len(),
                // The address is only a number here. The conversion is lossless, but has no safe function.
                userspace_addr: region.get_mmap().as_ptr().addr() as u64,
            };
            // SAFETY: the range is the whole mapping of `region`, which the caller keeps as long as the
            // slot: `GuestMemory` is shared by everything that runs until exit. Slots do not overlap,
            // since regions do not.
            unsafe { self.fd.set_user_memory_region(slot) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))?;
        }
        Ok(())
    }

    /// Takes the memory away from a VM whose vCPUs have not run.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn remove_memory(&self, memory: &GuestMemory) -> Result<(), KvmError> {
        for (slot, _) in (0..).zip(memory.iter()) {
            let empty = kvm_userspace_memory_region { slot, ..Default::default() };
            // SAFETY: a size of 0 deletes the slot, so the kernel gets no memory.
            unsafe { self.fd.set_user_memory_region(empty) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))?;
        }
        Ok(())
    }

    /// Reads written pages from these rings of the VM instead of a log. Must be called before vCPUs exist.
    pub fn use_rings(&mut self, rings: Arc<dyn WriteRings>) {
        self.rings = Some(rings);
    }

    /// The rings in which KVM records writes. If there are rings, there is no log.
    pub fn rings(&self) -> Option<&Arc<dyn WriteRings>> {
        self.rings.as_ref()
    }

    /// The pages of region `slot`, of `bytes` bytes, that the guest wrote since the last call.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn take_log(&self, slot: u32, bytes: usize) -> Result<Vec<u64>, KvmError> {
        self.fd.get_dirty_log(slot, bytes).map_err(failed("KVM_GET_DIRTY_LOG"))
    }

    /// Places a persistent memory at the guest address `start`. `number` is its memory slot, which must come
    /// after those of guest memory. Must be called before vCPUs exist.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn add_pmem(&self, number: u32, start: u64, mapping: Mapping) -> Result<(), KvmError> {
        let slot = kvm_userspace_memory_region {
            slot: number,
            flags: if mapping.read_only { KVM_MEM_READONLY } else { 0 },
            guest_phys_addr: start,
            memory_size: mapping.length,
            userspace_addr: mapping.address,
        };
        // SAFETY: no reference to the content of the mapping exists here, and when the mapping goes with its
        // device, the kernel removes it from the VM. It lies above memory and all earlier slots.
        unsafe { self.fd.set_user_memory_region(slot) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))
    }

    /// The promises of `IA32_ARCH_CAPABILITIES` that this host keeps.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn arch_capabilities(&self) -> Result<Option<u64>, KvmError> {
        let has_tsx = || std::arch::x86_64::__cpuid_count(7, 0).ebx & errata::TSX != 0;
        Ok(self.offered_capabilities()?.map(|offered| capabilities::kept(offered, has_tsx)))
    }

    /// The value of that register that KVM shows to guests by default.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn offered_capabilities(&self) -> Result<Option<u64>, KvmError> {
        let wanted = kvm_msr_entry { index: capabilities::MSR, ..Default::default() };
        let failed = || failed("KVM_GET_MSRS");
        let list = Msrs::from_entries(&[wanted]);
        let mut msrs = list.map_err(|_| failed()(kvm_ioctls::Error::new(libc::ENOMEM)))?;
        let got = self.kvm.get_msrs(&mut msrs).map_err(failed())?;
        Ok(msrs.as_slice().first().filter(|_| got == 1).map(|msr| msr.data))
    }

    /// The model-specific registers that describe features. Since Linux 6.4, KVM refuses to change them after
    /// a vCPU has run.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn feature_msrs(&self) -> Result<MsrList, KvmError> {
        self.kvm.get_msr_feature_index_list().map_err(failed("KVM_GET_MSR_FEATURE_INDEX_LIST"))
    }

    /// The properties of the host that reading and writing vCPU state needs.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn host_state(&self, guest: &Template) -> Result<HostState, KvmError> {
        let msrs = self.kvm.get_msr_index_list().map_err(failed("KVM_GET_MSR_INDEX_LIST"))?;
        let xsave = usize::try_from(self.fd.check_extension_int(Cap::Xsave2)).unwrap_or(0);
        // KVM does not list the memory types, but keeps them for the guest: variable ranges, fixed ranges and
        // the default.
        let types =
            (0x200..=0x20F).chain([0x250, 0x258, 0x259]).chain(0x268..=0x26F).chain([MSR_MTRR_DEF_TYPE]);
        let msrs = msrs.as_slice().iter().copied().filter(|msr| guest.has_msr(*msr)).chain(types).collect();
        Ok(HostState { xsave, msrs })
    }

    /// The VM's clock, for a snapshot.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn clock(&self) -> Result<kvm_clock_data, KvmError> {
        self.fd.get_clock().map_err(failed("KVM_GET_CLOCK"))
    }

    /// Sets the VM's clock to that of a snapshot. With `realtime`, the time since the snapshot has passed for
    /// the guest too, if the kernels of both hosts know the real time of their clocks.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn set_clock(&self, saved: &kvm_clock_data, realtime: bool) -> Result<(), KvmError> {
        // Kernels before 5.16 refuse the flag. The capability lists the flags that a kernel knows.
        let known = || u32::try_from(self.fd.check_extension_int(Cap::AdjustClock)).unwrap_or(0);
        let flags = if realtime { saved.flags & known() & KVM_CLOCK_REALTIME } else { 0 };
        let clock = kvm_clock_data { flags, host_tsc: 0, pad0: 0, pad: [0; 4], ..*saved };
        self.fd.set_clock(&clock).map_err(failed("KVM_SET_CLOCK"))
    }

    /// Whether vCPUs can have another time stamp frequency than the host.
    pub fn scales_tsc(&self) -> bool {
        self.fd.check_extension(Cap::TscControl)
    }

    /// Creates vCPU `index`.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn create_vcpu(&self, index: u8) -> Result<VcpuFd, KvmError> {
        let vcpu = self.fd.create_vcpu(index.into()).map_err(failed("KVM_CREATE_VCPU"))?;
        self.rings.iter().try_for_each(|rings| rings.add(&vcpu))?;
        Ok(vcpu)
    }
}

/// What this host offers to guests, through a descriptor of `/dev/kvm`.
///
/// # Errors
/// The descriptor is not `/dev/kvm`, or the kernel refuses.
pub fn host_baseline(kvm: OwnedFd) -> Result<CpuBaseline, KvmError> {
    let vm = Vm::new(open(kvm)?)?;
    let template = cpuid(&vm.kvm)?;
    let arch_capabilities = if template.has_arch_capabilities() { vm.offered_capabilities()? } else { None };
    Ok(CpuBaseline { arch_capabilities, ..template.baseline() })
}

/// What saved or received guests may have on this host. That is more than new guests get.
///
/// # Errors
/// The descriptor is not `/dev/kvm`, or the kernel refuses.
pub fn all_host_features(kvm: OwnedFd) -> Result<CpuBaseline, KvmError> {
    let vm = Vm::new(open(kvm)?)?;
    Ok(CpuBaseline { arch_capabilities: Some(vm.arch_capabilities()?.unwrap_or(0)), ..cpuid(&vm.kvm)?.all() })
}
