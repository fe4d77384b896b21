//! The CPUID of guests: KVM's supported set with a few edits.
//!
//! `KVM_GET_SUPPORTED_CPUID` returns what this host can offer. This module edits the topology (one package,
//! each vCPU a core of its own) and features that depend on the interrupt controller. [`features`] removes
//! what is hidden or incomplete.

use std::arch::x86_64::CpuidResult;

use kvm_bindings::{CpuId, KVM_MAX_CPUID_ENTRIES, kvm_cpuid_entry2};

use blixard_vmm_api::cpu::{CpuBaseline, CpuFeatures, WAY_OUT};

use super::{capabilities, features};
use crate::snapshot::codec::{Invalid, Reader, Writer};
use crate::snapshot::plain;

/// `KVM_CPUID_FLAG_SIGNIFCANT_INDEX`.
const BY_SUBLEAF: u32 = 1;

/// The processor has a TSC-deadline timer (leaf 1 ECX).
const TSC_DEADLINE: u32 = 1 << 24;
/// Running under a hypervisor (leaf 1 ECX).
const HYPERVISOR: u32 = 1 << 31;
/// More than one logical processor in the package (leaf 1 EDX).
const HTT: u32 = 1 << 28;
/// The processor has AVX10 (leaf 7, subleaf 1, EDX).
const AVX10: u32 = 1 << 19;
/// The leaf that describes AVX10. Its vector lengths are the same on all processors.
const AVX10_LEAF: u32 = 0x24;
/// The version of AVX10 in EBX of that leaf.
const AVX10_VERSION: u32 = 0xFF;
/// The first leaf of the hypervisor. EAX has the number of its last one.
const HYPERVISOR_LEAF: u32 = 0x4000_0000;
/// The hypervisor's leaf with frequencies in kHz: the TSC's in EAX, the APIC timer's in EBX.
const FREQUENCIES_LEAF: u32 = 0x4000_0010;
/// KVM's APIC timer counts nanoseconds.
const APIC_KHZ: u32 = 1_000_000;

/// Whether the register of this leaf (0 EAX to 3 EDX) is a set of features that a guest can use one by one.
pub fn is_features(function: u32, index: u32, register: usize) -> bool {
    match function {
        0x1 => register >= 2,
        0x7 => register >= 1 || index > 0,
        0xD => (index == 0 && register != 1 && register != 2) || (index == 1 && register == 0),
        0x14 | 0x19 => register == 1,
        AVX10_LEAF => index == 1 && register == 2,
        0x4000_0001 => register == 0,
        0x8000_0001 => register >= 2,
        0x8000_0007 => register == 3,
        0x8000_0008 => register == 1,
        0x8000_000A => register == 3,
        0x8000_0021 => register == 0 || register == 2,
        _ => false,
    }
}

/// The CPUID that all vCPUs have in common.
#[derive(Debug)]
pub struct Template {
    entries: Vec<kvm_cpuid_entry2>,
    vcpus: u8,
    /// Value of `IA32_ARCH_CAPABILITIES` in the baseline, if any.
    arch_capabilities: Option<u64>,
    /// Hidden features that this host has: leaf, subleaf, register, bits. Guests and baselines of older
    /// versions may have them.
    withheld: Vec<(u32, u32, usize, u32)>,
}

impl Template {
    /// Edits the set that KVM supports. `tsc_deadline` says whether KVM's local APIC has that timer.
    pub fn new(supported: &[kvm_cpuid_entry2], vcpus: u8, tsc_deadline: bool) -> Self {
        let highest = supported.iter().find(|e| e.function == 0).map_or(0, |e| e.eax);
        let mut entries: Vec<_> = supported
            .iter()
            // The topology leaves are written below. 0x1F describes the same as 0xB; Linux uses 0xB if 0x1F
            // is missing.
            .filter(|e| !matches!(e.function, 0xB | 0x1F))
            .copied()
            .collect();
        for entry in entries.iter_mut().filter(|entry| entry.function == 1) {
            entry.ecx |= HYPERVISOR;
            entry.ecx = if tsc_deadline { entry.ecx | TSC_DEADLINE } else { entry.ecx & !TSC_DEADLINE };
        }
        if highest >= 0xB {
            entries.extend([0, 1, 2].map(|index| kvm_cpuid_entry2 {
                function: 0xB,
                index,
                flags: BY_SUBLEAF,
                ..Default::default()
            }));
        }
        let mut template = Self { entries, vcpus, arch_capabilities: None, withheld: vec![] };
        template.keep_whole_features();
        template
    }

    /// Sets the number of vCPUs that the guest sees.
    pub fn set_vcpus(&mut self, vcpus: u8) {
        self.vcpus = vcpus;
    }

    fn keep_whole_features(&mut self) {
        let before = self.entries.clone();
        features::keep_whole(&mut self.entries);
        for (old, new) in before.iter().zip(&self.entries) {
            let removed = [old.eax & !new.eax, old.ebx & !new.ebx, old.ecx & !new.ecx, old.edx & !new.edx];
            for (register, bits) in removed.into_iter().enumerate() {
                if bits != 0 && is_features(old.function, old.index, register) {
                    self.withheld.push((old.function, old.index, register, bits));
                }
            }
        }
    }

    /// Fills in the processor's name and the sizes of its caches where KVM leaves them empty. `host` reads a
    /// leaf of the host.
    pub fn show_name_and_caches(&mut self, host: impl Fn(u32) -> CpuidResult) {
        for entry in self.entries.iter_mut().filter(|e| matches!(e.function, 0x8000_0002..=0x8000_0006)) {
            if [entry.eax, entry.ebx, entry.ecx, entry.edx] == [0; 4] {
                let leaf = host(entry.function);
                (entry.eax, entry.ebx, entry.ecx, entry.edx) = (leaf.eax, leaf.ebx, leaf.ecx, leaf.edx);
            }
        }
    }

    /// Whether a model-specific register is part of the guest's state. KVM also lists the registers of
    /// features that the guest lacks, and another host may refuse their values.
    pub fn has_msr(&self, msr: u32) -> bool {
        features::has_msr(&self.entries, msr)
    }

    /// The width of the guest's physical addresses.
    pub fn address_bits(&self) -> u32 {
        let eax =
            self.entries.iter().find(|entry| entry.function == 0x8000_0008).map_or(36, |entry| entry.eax);
        // KVM has the width that it can map in the third byte, if that differs.
        Some(eax >> 16 & 0xFF).filter(|bits| *bits > 0).unwrap_or(eax & 0xFF)
    }

    /// Adds the frequencies of the TSC and the APIC timer. A kernel that does not get them from kvmclock has
    /// no PIT to measure them with.
    pub fn show_frequencies(&mut self, tsc_khz: u32) {
        if tsc_khz == 0 || self.entries.len() >= KVM_MAX_CPUID_ENTRIES {
            return;
        }
        for entry in self.entries.iter_mut().filter(|entry| entry.function == HYPERVISOR_LEAF) {
            entry.eax = entry.eax.max(FREQUENCIES_LEAF);
        }
        self.entries.retain(|entry| entry.function != FREQUENCIES_LEAF);
        self.entries.push(kvm_cpuid_entry2 {
            function: FREQUENCIES_LEAF,
            eax: tsc_khz,
            ebx: APIC_KHZ,
            ..Default::default()
        });
    }

    /// Writes the set for a snapshot.
    pub fn save(&self, to: &mut Writer) {
        to.u32(u32::try_from(self.entries.len()).unwrap_or(u32::MAX));
        self.entries.iter().for_each(|entry| plain::write(to, entry));
    }

    /// Reads the set of a snapshot.
    ///
    /// # Errors
    /// It is cut off or too long.
    pub fn restore(from: &mut Reader<'_>, vcpus: u8) -> Result<Self, Invalid> {
        let count = from.count("CPUID entries", KVM_MAX_CPUID_ENTRIES)?;
        let entries = (0..count).map(|_| plain::read(from, "CPUID entry")).collect::<Result<_, _>>()?;
        Ok(Self { entries, vcpus, arch_capabilities: None, withheld: vec![] })
    }

    /// Checks that a guest that was promised this set can continue on a host that offers `host`.
    ///
    /// # Errors
    /// The host lacks a feature, or its processor is of another vendor.
    pub fn check_on(&self, host: &Self) -> Result<(), Invalid> {
        let misfit = self.baseline().misfit_on(&host.all());
        misfit.map_or(Ok(()), |why| Err(Invalid::Mismatch(format!("the processor {why}; {WAY_OUT}"))))
    }

    /// The features of the set together with the hidden ones that this host has.
    pub fn all(&self) -> CpuBaseline {
        self.features(&self.withheld)
    }

    /// The features of the set, as a baseline.
    pub fn baseline(&self) -> CpuBaseline {
        self.features(&[])
    }

    fn features(&self, withheld: &[(u32, u32, usize, u32)]) -> CpuBaseline {
        let vendor = self.find(0, 0).unwrap_or_default();
        let name: Vec<u8> =
            [vendor.ebx, vendor.edx, vendor.ecx].iter().flat_map(|part| part.to_le_bytes()).collect();
        let features = self.entries.iter().filter_map(|entry| {
            let mut bits = [entry.eax, entry.ebx, entry.ecx, entry.edx];
            for (register, bits) in bits.iter_mut().enumerate() {
                if !is_features(entry.function, entry.index, register) {
                    *bits = 0;
                }
                let place = (entry.function, entry.index, register);
                withheld.iter().filter(|it| (it.0, it.1, it.2) == place).for_each(|it| *bits |= it.3);
            }
            if (entry.function, entry.index) == (AVX10_LEAF, 0) {
                // Baselines are intersected bit by bit, so each version after the first is a bit of its own.
                bits = [0, (2..=self.avx10_version().min(31)).map(|version| 1u32 << version).sum(), 0, 0];
            }
            (bits != [0; 4]).then_some(CpuFeatures { leaf: entry.function, subleaf: entry.index, bits })
        });
        CpuBaseline {
            name: None,
            vendor: String::from_utf8_lossy(&name).into_owned(),
            features: features.collect(),
            arch_capabilities: self.arch_capabilities,
        }
    }

    /// Limits the set to the features of which `baseline` has all parts.
    ///
    /// # Errors
    /// This host lacks a feature of the baseline, or its processor is of another vendor.
    pub fn limit(&mut self, baseline: &CpuBaseline) -> Result<(), Invalid> {
        let mine = self.all();
        let which = baseline.name.as_ref().map(|name| format!("baseline {name:?}: ")).unwrap_or_default();
        if mine.vendor != baseline.vendor {
            return Err(Invalid::Mismatch(format!("cpu: {which}this is a processor of {}", mine.vendor)));
        }
        if let Some(why) = baseline.misfit_on(&mine) {
            return Err(Invalid::Mismatch(format!("cpu: {which}this host {why}")));
        }
        self.arch_capabilities = baseline.arch_capabilities;
        for entry in &mut self.entries {
            let allowed = baseline.bits(entry.function, entry.index);
            let (function, index) = (entry.function, entry.index);
            if (function, index) == (AVX10_LEAF, 0) {
                let [_, versions, ..] = allowed;
                let newest = versions.checked_ilog2().unwrap_or(1);
                entry.ebx = entry.ebx & !AVX10_VERSION | newest.min(entry.ebx & AVX10_VERSION);
            }
            let registers = [&mut entry.eax, &mut entry.ebx, &mut entry.ecx, &mut entry.edx];
            for (number, (register, allowed)) in registers.into_iter().zip(allowed).enumerate() {
                if is_features(function, index, number) {
                    *register &= allowed;
                }
            }
        }
        self.keep_whole_features();
        Ok(())
    }

    /// Whether guests have `IA32_ARCH_CAPABILITIES`.
    pub fn has_arch_capabilities(&self) -> bool {
        self.find(7, 0).is_some_and(|entry| entry.edx & capabilities::FEATURE != 0)
    }

    /// The value of `IA32_ARCH_CAPABILITIES` for guests, if they have the register and a baseline sets it.
    pub fn arch_capabilities(&self) -> Option<u64> {
        self.arch_capabilities.filter(|_| self.has_arch_capabilities())
    }

    /// The version of AVX10, or 0 without AVX10.
    fn avx10_version(&self) -> u32 {
        let has_it = self.find(7, 1).is_some_and(|entry| entry.edx & AVX10 != 0);
        self.find(AVX10_LEAF, 0).filter(|_| has_it).map_or(0, |entry| entry.ebx & AVX10_VERSION)
    }

    fn find(&self, function: u32, index: u32) -> Option<kvm_cpuid_entry2> {
        self.entries.iter().find(|e| (e.function, e.index) == (function, index)).copied()
    }

    /// The CPUID of vCPU `index`.
    ///
    /// # Errors
    /// There are more entries than KVM takes.
    pub fn for_vcpu(&self, index: u8) -> Result<CpuId, vmm_sys_util::fam::Error> {
        let mut entries = self.entries.clone();
        let (count, id) = (u32::from(self.vcpus), u32::from(index));
        // Bits of the APIC id that number the cores.
        let bits = count.next_power_of_two().trailing_zeros();
        for entry in &mut entries {
            match (entry.function, entry.index) {
                (0x1, _) => {
                    entry.ebx = entry.ebx & 0x0000_FFFF | count << 16 | id << 24;
                    entry.edx = if count > 1 { entry.edx | HTT } else { entry.edx & !HTT };
                }
                // Intel's caches: the first two levels belong to one core, the others to all.
                (0x4, _) if entry.eax & 0x1F != 0 => {
                    let level = entry.eax >> 5 & 7;
                    let sharing = if level < 3 { 0 } else { count - 1 };
                    entry.eax = entry.eax & 0x3FFF | sharing << 14 | (count - 1).min(63) << 26;
                }
                (0xB, 0) => (entry.eax, entry.ebx, entry.ecx, entry.edx) = (0, 1, 1 << 8, id),
                (0xB, 1) => (entry.eax, entry.ebx, entry.ecx, entry.edx) = (bits, count, 2 << 8 | 1, id),
                (0xB, _) => (entry.eax, entry.ebx, entry.ecx, entry.edx) = (0, 0, 2, id),
                (0x8000_0008, _) => entry.ecx = bits << 12 | (count - 1),
                // AMD's caches, like Intel's.
                (0x8000_001D, _) if entry.eax & 0x1F != 0 => {
                    let level = entry.eax >> 5 & 7;
                    let sharing = if level < 3 { 0 } else { count - 1 };
                    entry.eax = entry.eax & 0x3FFF | sharing << 14;
                }
                (0x8000_001E, _) => (entry.eax, entry.ebx, entry.ecx, entry.edx) = (id, id, 0, 0),
                _ => {}
            }
        }
        CpuId::from_entries(&entries)
    }
}

#[cfg(test)]
mod tests {
    use super::super::cpuid_test::{GRANITE_RAPIDS, table};
    use super::*;

    fn supported() -> Vec<kvm_cpuid_entry2> {
        let entry = |function, index, all| kvm_cpuid_entry2 {
            function,
            index,
            eax: all,
            ebx: all,
            ecx: all,
            edx: all,
            ..Default::default()
        };
        let mut first = entry(0, 0, 0);
        first.eax = 0x1F;
        let rest = [0x1, 0x6, 0xA, 0xB, 0x1F, 0x8000_0001].map(|f| entry(f, 0, u32::MAX));
        [first].into_iter().chain(rest).collect()
    }

    fn find(cpuid: &CpuId, function: u32, index: u32) -> kvm_cpuid_entry2 {
        *cpuid.as_slice().iter().find(|e| (e.function, e.index) == (function, index)).unwrap()
    }

    #[test]
    fn each_vcpu_is_a_core_with_its_own_id() {
        let cpuid = Template::new(&supported(), 6, true).for_vcpu(5).unwrap();
        assert_eq!(find(&cpuid, 1, 0).ebx >> 16, 5 << 8 | 6);
        let cores = find(&cpuid, 0xB, 1);
        assert_eq!((cores.eax, cores.ebx, cores.edx), (3, 6, 5));
        assert!(!cpuid.as_slice().iter().any(|e| e.function == 0x1F));
    }

    #[test]
    fn a_guest_with_a_cpu_baseline_continues_on_any_host_that_supports_it() {
        let host = |bits: u32| {
            let mut entries = supported();
            entries[1].ecx &= bits;
            Template::new(&entries, 1, true)
        };
        let (old, new) = (host(0xF0F0_F0F0), host(0xFFFF_0000));
        let both = old.baseline().intersect(&new.baseline()).unwrap();
        let mut guest = host(0xFFFF_0000);
        guest.limit(&both).unwrap();
        guest.check_on(&old).unwrap();
        guest.check_on(&new).unwrap();
        assert!(new.check_on(&old).unwrap_err().to_string().contains("the processor lacks "));
        assert!(host(0).limit(&both).unwrap_err().to_string().contains("this host lacks"));
    }

    #[test]
    fn a_restored_guest_keeps_a_feature_that_new_guests_do_not_get() {
        let entry = |ecx| kvm_cpuid_entry2 { function: 7, ecx, ..Default::default() };
        let older = |ecx| Template { entries: vec![entry(ecx)], ..Template::new(&[], 1, true) };
        let host = Template::new(&[entry(0b10_0001)], 1, true);
        assert_eq!(host.find(7, 0).unwrap().ecx, 1);
        older(0b10_0001).check_on(&host).unwrap();
        assert!(older(0b1010_0001).check_on(&host).is_err(), "the host lacks it");
        let mut limited = Template::new(&[entry(0b10_0001)], 1, true);
        limited.limit(&older(0b10_0001).baseline()).unwrap();
        assert_eq!(limited.find(7, 0).unwrap().ecx, 1);
    }

    #[test]
    fn a_guest_is_not_promised_an_immunity_that_its_host_lacks() {
        let host = |ecx| {
            Template::new(&[kvm_cpuid_entry2 { function: 0x8000_0021, ecx, ..Default::default() }], 1, true)
        };
        // TSA_SQ_NO and TSA_L1_NO: the processor is immune to transient scheduler attacks.
        let (mut immune, affected) = (host(0b110), host(0));
        let refused = immune.check_on(&affected).unwrap_err().to_string();
        assert!(refused.contains("lacks TSA_SQ_NO, TSA_L1_NO;"), "{refused}");
        immune.limit(&affected.baseline()).unwrap();
        immune.check_on(&affected).unwrap();
    }

    #[test]
    fn a_guest_is_not_promised_a_newer_avx10_than_its_host_has() {
        let host = |version: u32| {
            let mut entries = table(GRANITE_RAPIDS);
            entries.retain(|entry| entry.function != 0x24 || version > 0);
            entries.iter_mut().filter(|e| e.function == 0x24).for_each(|e| e.ebx = 7 << 16 | version);
            Template::new(&entries, 1, true)
        };
        host(1).check_on(&host(2)).unwrap();
        assert!(host(2).check_on(&host(1)).unwrap_err().to_string().contains("AVX10.2"));
        assert!(host(2).limit(&host(3).baseline()).is_err());
        for (other, shown) in [(0, 0), (1, 0x7_0001), (2, 0x7_0002), (3, 0x7_0003), (5, 0x7_0004)] {
            let mut guest = host(4);
            guest.limit(&host(4).baseline().intersect(&host(other).baseline()).unwrap()).unwrap();
            assert_eq!(guest.find(0x24, 0).unwrap().ebx, shown);
            guest.check_on(&host(other)).unwrap();
        }
    }

    #[test]
    fn unsupported_cpu_features_are_hidden() {
        let cpuid = Template::new(&supported(), 1, false).for_vcpu(0).unwrap();
        assert_eq!(find(&cpuid, 1, 0).ecx & (TSC_DEADLINE | 1 << 5 | 1 << 3), 0);
        assert_eq!(find(&cpuid, 1, 0).edx & HTT, 0);
        assert_eq!(find(&cpuid, 0x8000_0001, 0).ecx & 1 << 2, 0);
        let counters = find(&cpuid, 0xA, 0);
        assert_eq!((counters.eax, counters.ebx, counters.ecx, counters.edx), (0, 0, 0, 0));
    }
}
