//! CPU baselines: the features that all hosts of a group have. Snapshots of guests that see only these
//! features can move between the hosts.

use serde::{Deserialize, Serialize};

use crate::cpu_names::Names;

/// What users can do about a processor that lacks features of a saved guest.
pub const WAY_OUT: &str = "if an update of the host has caused that, install newer microcode or boot the \
    former kernel; otherwise use another host, or let the guest boot anew";

/// CPU features that guests may use on each host of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CpuBaseline {
    /// Optional name for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The vendor string of CPUID, for example `GenuineIntel`.
    pub vendor: String,
    /// Feature bits by CPUID leaf. Features that are not listed are hidden from guests.
    pub features: Vec<CpuFeatures>,
    /// What guests read in `IA32_ARCH_CAPABILITIES` (MSR 0x10a): processor vulnerabilities that need no
    /// mitigation. Absent: the value of each host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arch_capabilities: Option<u64>,
}

/// Short name of [`CpuBaseline`].
pub type Baseline = CpuBaseline;

/// Bits of `IA32_ARCH_CAPABILITIES` that report a weakness: RSBA and RRSBA. If one of several hosts has it, a
/// guest that moves between them must know. All other bits are strengths, which each of the hosts must have.
const WEAKNESSES: u64 = 1 << 2 | 1 << 19;

/// Returns the bits of `IA32_ARCH_CAPABILITIES` where a host with the value `here` does not keep what
/// `promised` says: strengths that it lacks, and weaknesses that it has in addition.
pub fn broken_promises(promised: u64, here: u64) -> u64 {
    promised & !here & !WEAKNESSES | here & !promised & WEAKNESSES
}

/// The names of the bits that [`broken_promises`] returns; `None` if there are none.
pub fn broken_promise_names(promised: u64, here: u64) -> Option<String> {
    let mut names = Names::default();
    names.add_capabilities(broken_promises(promised, here));
    names.text()
}

/// Feature bits of a CPUID leaf. Registers that do not hold feature bits are 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CpuFeatures {
    /// Leaf.
    pub leaf: u32,
    /// Subleaf.
    pub subleaf: u32,
    /// Bits of EAX, EBX, ECX and EDX.
    pub bits: [u32; 4],
}

/// Two processors without a common baseline.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("processors of {0} and {1} have no common CPU baseline: guests cannot move between them")]
pub struct OtherVendor(pub String, pub String);

impl CpuBaseline {
    /// The feature bits of a leaf; all 0 if the leaf is not listed.
    pub fn bits(&self, leaf: u32, subleaf: u32) -> [u32; 4] {
        let found = self.features.iter().find(|f| (f.leaf, f.subleaf) == (leaf, subleaf));
        found.map_or([0; 4], |features| features.bits)
    }

    /// Why a guest with these features cannot run on a host that offers `host`, as the end of a sentence
    /// about its processor: "lacks RDSEED". `IA32_ARCH_CAPABILITIES` counts only if both have a value.
    pub fn misfit_on(&self, host: &Self) -> Option<String> {
        if self.vendor != host.vendor {
            return Some("is of another vendor".into());
        }
        let mut names = Names::default();
        for &CpuFeatures { leaf, subleaf, bits } in &self.features {
            for (register, (wanted, has)) in bits.iter().zip(host.bits(leaf, subleaf)).enumerate() {
                names.add_cpuid((leaf, subleaf, register), wanted & !has);
            }
        }
        if let (Some(promised), Some(here)) = (self.arch_capabilities, host.arch_capabilities) {
            names.add_capabilities(broken_promises(promised, here));
        }
        names.text().map(|names| format!("lacks {names}"))
    }

    /// The baseline of the features that both have, without a name.
    ///
    /// # Errors
    /// The vendors differ.
    pub fn intersect(&self, other: &Self) -> Result<Self, OtherVendor> {
        if self.vendor != other.vendor {
            return Err(OtherVendor(self.vendor.clone(), other.vendor.clone()));
        }
        let both = |mine: &CpuFeatures| {
            let theirs = other.bits(mine.leaf, mine.subleaf);
            let mut bits = mine.bits;
            bits.iter_mut().zip(theirs).for_each(|(mine, theirs)| *mine &= theirs);
            CpuFeatures { bits, ..*mine }
        };
        let features = self.features.iter().map(both).filter(|f| f.bits != [0; 4]).collect();
        let capabilities = self.arch_capabilities.zip(other.arch_capabilities);
        let arch_capabilities =
            capabilities.map(|(mine, theirs)| mine & theirs & !WEAKNESSES | (mine | theirs) & WEAKNESSES);
        Ok(Self { name: None, vendor: self.vendor.clone(), features, arch_capabilities })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn baseline(vendor: &str, leaves: &[(u32, u32)]) -> CpuBaseline {
        let leaf = |(leaf, ecx): &(u32, u32)| CpuFeatures { leaf: *leaf, subleaf: 0, bits: [0, 0, *ecx, 0] };
        CpuBaseline {
            name: None,
            vendor: vendor.into(),
            features: leaves.iter().map(leaf).collect(),
            arch_capabilities: None,
        }
    }

    #[test]
    fn each_host_keeps_what_the_common_capabilities_promise() {
        let host = |capabilities| CpuBaseline { arch_capabilities: capabilities, ..baseline("A", &[]) };
        // The first host has strengths 0 and 5. The second has strength 0 and weaknesses 2 and 19.
        let (one, other) = (0b10_0001, 1 << 19 | 0b101);
        let both = host(Some(one)).intersect(&host(Some(other))).unwrap().arch_capabilities.unwrap();
        assert_eq!(both, 1 << 19 | 0b101);
        assert_eq!((broken_promises(both, one), broken_promises(both, other)), (0, 0));
        assert_eq!(broken_promises(one, other), 1 << 19 | 0b10_0100);
        assert_eq!(broken_promises(other, one), 0);
        assert_eq!(host(Some(one)).intersect(&host(None)).unwrap().arch_capabilities, None);
        let text = serde_json::to_string(&host(None)).unwrap();
        assert!(!text.contains("arch_capabilities"), "older VMMs read {text}");
    }

    #[test]
    fn what_a_host_lacks_has_its_usual_name() {
        let lacks = |leaf, subleaf, register: usize, bits| {
            let mut guest = baseline("A", &[]);
            guest.features.push(CpuFeatures { leaf, subleaf, bits: [0; 4] });
            guest.features[0].bits[register] = bits;
            assert_eq!(guest.misfit_on(&guest), None);
            guest.misfit_on(&baseline("A", &[])).unwrap()
        };
        // The last name of a register is right only if no name or gap before it is missing.
        for (leaf, subleaf, register, bit, name) in [
            (1, 0, 2, 17, "PCID"),
            (1, 0, 2, 30, "RDRAND"),
            (7, 0, 1, 18, "RDSEED"),
            (7, 0, 1, 31, "AVX512VL"),
            (7, 0, 2, 28, "MOVDIR64B"),
            (7, 0, 3, 31, "SSBD"),
            (7, 1, 0, 26, "LAM"),
            (7, 1, 3, 19, "AVX10"),
            (7, 2, 3, 5, "MCDT_NO"),
            (0xD, 1, 0, 3, "XSAVES"),
            (0x8000_0001, 0, 2, 22, "TOPOEXT"),
            (0x8000_0001, 0, 3, 27, "RDTSCP"),
            (0x8000_0007, 0, 3, 8, "invariant TSC"),
            (0x8000_0008, 0, 1, 30, "IBPB_RET"),
            (0x8000_0021, 0, 0, 30, "SRSO_USER_KERNEL_NO"),
            (0x19, 0, 1, 2, "bit 2 of CPUID 0x19.0 EBX"),
        ] {
            assert_eq!(lacks(leaf, subleaf, register, 1 << bit), format!("lacks {name}"));
        }
        assert_eq!(lacks(0xD, 0, 0, 0b1_1100), "lacks AVX, MPX");
        assert!(lacks(7, 0, 1, u32::MAX).ends_with("AVX2 and more"));
        let names = broken_promise_names(1 << 62 | 1 << 28, 1 << 19);
        assert_eq!(names.unwrap(), "immunity to RRSBA, RFDS_CLEAR, ITS_NO");
        assert_eq!(baseline("A", &[]).misfit_on(&baseline("B", &[])).unwrap(), "is of another vendor");
    }

    #[test]
    fn only_what_both_have_is_left() {
        let (one, other) =
            (baseline("A", &[(1, 0b1100), (7, 1), (9, 1)]), baseline("A", &[(1, 0b0110), (7, 2)]));
        assert_eq!(one.intersect(&other), Ok(baseline("A", &[(1, 0b0100)])));
        assert_eq!(one.intersect(&one), Ok(one.clone()));
        assert!(one.intersect(&baseline("B", &[])).is_err());
    }
}
