//! Processor features that consist of several parts. A guest gets all parts of such a feature or none.
//!
//! KVM can report a feature in part, and a baseline can mask any bit. A guest kernel that enables half of a
//! feature gets a protection fault. Features that are not listed here reach the guest as KVM reports them.

use std::ops::RangeInclusive;

use kvm_bindings::kvm_cpuid_entry2;

use super::errata;

const EAX: usize = 0;
const EBX: usize = 1;
const ECX: usize = 2;
const EDX: usize = 3;
/// Subleaves 0 and 1 list the components for XCR0 and `IA32_XSS`. Each further one describes a component.
const XSAVE_LEAF: u32 = 0xD;
/// Bytes of the XSAVE area with only its header and the components for x87 and SSE.
const XSAVE_BYTES_MIN: u32 = 576;

/// Leaf, subleaf, register, and a mask of its bits.
#[derive(Clone, Copy)]
struct Bits(u32, u32, usize, u32);

const XSAVE: Bits = Bits(1, 0, ECX, 1 << 26);
const XSAVES: Bits = Bits(XSAVE_LEAF, 1, EAX, 1 << 3);
const AVX: Bits = Bits(1, 0, ECX, 1 << 28);
const AVX512: Bits = Bits(7, 0, EBX, 1 << 16);
const LA57: Bits = Bits(7, 0, ECX, 1 << 16);
const SHADOW_STACKS: Bits = Bits(7, 0, ECX, 1 << 7);

struct Feature {
    /// Its own flag, and the flag of the feature that it builds on. `None` if new guests never get it.
    needs: Option<[Bits; 2]>,
    /// Its other flags, such as those of optional extensions.
    flags: &'static [Bits],
    /// Numbers of its XSAVE components.
    components: &'static [u32],
    leaves: &'static [u32],
    msrs: &'static [RangeInclusive<u32>],
}

const HIDDEN: Feature = Feature { needs: None, flags: &[], components: &[], leaves: &[], msrs: &[] };

const fn offered(flag: Bits, builds_on: Bits) -> Feature {
    Feature { needs: Some([flag, builds_on]), ..HIDDEN }
}

/// A feature comes after the one that it builds on.
#[rustfmt::skip]
static FEATURES: &[Feature] = &[
    // XSAVE, which builds on FXSR.
    Feature { components: &[0, 1], leaves: &[XSAVE_LEAF], ..offered(XSAVE, Bits(1, 0, EDX, 1 << 24)) },
    Feature {
        flags: &[
            Bits(1, 0, ECX, 1 << 12 | 1 << 29),           // FMA, F16C
            Bits(7, 0, EBX, 1 << 5),                      // AVX2
            Bits(7, 0, ECX, 1 << 9 | 1 << 10),            // VAES, VPCLMULQDQ
            Bits(7, 1, EAX, 0b111 | 1 << 4 | 1 << 23),    // SHA512, SM3, SM4, VNNI, IFMA
            Bits(7, 1, EDX, 1 << 4 | 1 << 5 | 1 << 10),   // VNNI-INT8, NE-CONVERT, VNNI-INT16
            Bits(0x8000_0001, 0, ECX, 1 << 11 | 1 << 16), // XOP, FMA4
        ],
        components: &[2],
        ..offered(AVX, XSAVE)
    },
    Feature {
        flags: &[
            Bits(7, 0, EBX, 1 << 17 | 1 << 21 | 0b111 << 26 | 0b11 << 30), // DQ, IFMA, PF, ER, CD, BW, VL
            Bits(7, 0, ECX, 1 << 1 | 1 << 6 | 0b11 << 11 | 1 << 14), // VBMI, VBMI2, VNNI, BITALG, VPOPCNTDQ
            Bits(7, 0, EDX, 0b11 << 2 | 1 << 8 | 1 << 23),           // 4VNNIW, 4FMAPS, VP2INTERSECT, FP16
            Bits(7, 1, EAX, 1 << 5),                                 // BF16
            Bits(0x8000_0021, 0, EAX, 1 << 23),                      // BMM
        ],
        components: &[5, 6, 7],
        ..offered(AVX512, AVX)
    },
    // AVX10.
    Feature { leaves: &[0x24], ..offered(Bits(7, 1, EDX, 1 << 19), AVX512) },
    // PKU.
    Feature { components: &[9], ..offered(Bits(7, 0, ECX, 1 << 3), XSAVE) },
    // CET: indirect branch tracking, which shares its state with shadow stacks.
    Feature {
        flags: &[SHADOW_STACKS],
        components: &[11, 12],
        msrs: &[RangeInclusive::new(0x6A0, 0x6A8)],
        ..offered(Bits(7, 0, EDX, 1 << 20), XSAVES)
    },
    // A snapshot does not have the pointer to the shadow stack.
    Feature { flags: &[SHADOW_STACKS], ..HIDDEN },
    // AMX: the tile data needs a permission that this process does not ask for. KVM still reports the flags,
    // and before Linux 6.4 also component 17.
    Feature {
        flags: &[
            Bits(7, 0, EDX, 1 << 22 | 1 << 24 | 1 << 25), // BF16, TILE, INT8
            Bits(7, 1, EAX, 1 << 21),                     // FP16
            Bits(7, 1, EDX, 1 << 8),                      // COMPLEX
            Bits(XSAVE_LEAF, 1, EAX, 1 << 4),             // XFD, which only the tile data uses
        ],
        components: &[17, 18],
        leaves: &[0x1D, 0x1E],
        msrs: &[RangeInclusive::new(0x1C4, 0x1C5)],
        ..HIDDEN
    },
    // APX: snapshots are not tested with its additional general registers.
    Feature { flags: &[Bits(7, 1, EDX, 1 << 21)], components: &[19], leaves: &[0x29], ..HIDDEN },
    // TSX: kernels and microcode have turned it off on most processors that had it. Where the processor can,
    // KVM also lets the transactions of such a guest abort. Elsewhere the mitigation of MDS covers TSX.
    Feature {
        flags: &[Bits(7, 0, EBX, errata::TSX), Bits(7, 0, EDX, 1 << 16)], // HLE, RTM; TSXLDTRK
        msrs: &[RangeInclusive::new(0x122, 0x122)],
        ..HIDDEN
    },
    // MPX: Intel, Linux and GCC have given it up.
    Feature {
        flags: &[Bits(7, 0, EBX, 1 << 14)],
        components: &[3, 4],
        msrs: &[RangeInclusive::new(0xD90, 0xD90)],
        ..HIDDEN
    },
    // Performance counters reveal what neighbours on the same core do.
    Feature {
        flags: &[
            Bits(1, 0, ECX, 1 << 2 | 1 << 15),            // DTES64, PDCM
            Bits(1, 0, EDX, 1 << 21),                     // DS
            Bits(7, 1, EAX, 1 << 8),                      // leaf 0x23 exists
            Bits(0x8000_0001, 0, ECX, 1 << 23 | 1 << 24), // PERFCTR_CORE, PERFCTR_NB
        ],
        leaves: &[0xA, 0x23, 0x8000_0022],
        msrs: &[
            // Intel: counters, event selectors, fixed counters, capabilities, controls, PEBS, debug store.
            0xC1..=0xC8, 0x186..=0x18D, 0x309..=0x30C, 0x345..=0x345, 0x38D..=0x390, 0x3F1..=0x3F2,
            0x600..=0x600,
            // AMD: controls, legacy counters, core counters.
            0xC000_0300..=0xC000_0303, 0xC001_0000..=0xC001_0007, 0xC001_0200..=0xC001_020B,
        ],
        ..HIDDEN
    },
    // Processor Trace and last branch records are parts of performance monitoring too.
    Feature {
        flags: &[Bits(7, 0, EBX, 1 << 25)],
        components: &[8],
        leaves: &[0x14],
        msrs: &[0x560..=0x561, 0x570..=0x572, 0x580..=0x587],
        ..HIDDEN
    },
    Feature {
        flags: &[Bits(7, 0, EDX, 1 << 19)],
        components: &[15],
        leaves: &[0x1C],
        msrs: &[RangeInclusive::new(0x14CE, 0x14CF)],
        ..HIDDEN
    },
    // MONITOR and WAITPKG: a guest could wait without leaving its core to others.
    Feature { flags: &[Bits(1, 0, ECX, 1 << 3)], leaves: &[5], ..HIDDEN },
    Feature { flags: &[Bits(7, 0, ECX, 1 << 5)], msrs: &[RangeInclusive::new(0xE1, 0xE1)], ..HIDDEN },
    // VMX, and SVM with SEV: there are no nested guests.
    Feature { flags: &[Bits(1, 0, ECX, 1 << 5)], msrs: &[RangeInclusive::new(0x480, 0x493)], ..HIDDEN },
    Feature {
        flags: &[Bits(0x8000_0001, 0, ECX, 1 << 2)],
        leaves: &[0x8000_000A, 0x8000_001F],
        msrs: &[0xC000_0104..=0xC000_0104, 0xC001_0117..=0xC001_0117],
        ..HIDDEN
    },
    // SGX: guests have no memory for enclaves.
    Feature { flags: &[Bits(7, 0, EBX, 1 << 2), Bits(7, 0, ECX, 1 << 30)], leaves: &[0x12], ..HIDDEN },
    // The core type of a hybrid processor: a vCPU moves between cores of both types.
    Feature { flags: &[Bits(7, 0, EDX, 1 << 15)], leaves: &[0x1A], ..HIDDEN },
    // Hyper-V: KVM lists these registers, although guests see only KVM's own leaves.
    Feature { msrs: &[RangeInclusive::new(0x4000_0000, 0x4000_01FF)], ..HIDDEN },
];

/// Removes all parts of the features that are hidden or incomplete.
pub fn keep_whole(entries: &mut [kvm_cpuid_entry2]) {
    errata::remove_uncertain(entries);
    for feature in FEATURES {
        if !feature.is_whole(entries) {
            feature.remove(entries);
        }
    }
    // A component has its size in EAX and its offset in EBX. KVM itself updates the sizes in use.
    let components = entries.iter().filter(|entry| entry.function == XSAVE_LEAF && entry.index >= 2);
    let bytes = components.map(|entry| entry.ebx.saturating_add(entry.eax)).fold(XSAVE_BYTES_MIN, u32::max);
    let has_la57 = LA57.is_in(entries);
    for entry in entries {
        match (entry.function, entry.index) {
            (XSAVE_LEAF, 0) if entry.eax != 0 => (entry.ebx, entry.ecx) = (bytes, bytes),
            // The width of virtual addresses.
            (0x8000_0008, _) if !has_la57 => entry.eax = entry.eax & !0xFF00 | 48 << 8,
            _ => {}
        }
    }
}

/// Whether a register is part of the state of a guest with this CPUID. The guest of an older version may have
/// features that are hidden now.
pub fn has_msr(entries: &[kvm_cpuid_entry2], msr: u32) -> bool {
    let owner = FEATURES.iter().find(|feature| feature.msrs.iter().any(|range| range.contains(&msr)));
    owner.is_none_or(|feature| feature.all_flags().any(|flags| flags.is_in(entries)))
}

impl Feature {
    fn all_flags(&self) -> impl Iterator<Item = Bits> {
        self.needs.map(|[own, _]| own).into_iter().chain(self.flags.iter().copied())
    }

    fn is_whole(&self, entries: &[kvm_cpuid_entry2]) -> bool {
        let has_leaf =
            |leaf, subleaf| [EAX, EBX].iter().any(|at| Bits(leaf, subleaf, *at, u32::MAX).is_in(entries));
        let has_component = |number: &u32| {
            Bits::of_component(*number).iter().any(|bit| bit.is_in(entries))
                && (*number < 2 || has_leaf(XSAVE_LEAF, *number))
        };
        self.needs.is_some_and(|needs| needs.iter().all(|flag| flag.is_in(entries)))
            && self.components.iter().all(has_component)
            && self.leaves.iter().all(|leaf| has_leaf(*leaf, 0))
    }

    fn remove(&self, entries: &mut [kvm_cpuid_entry2]) {
        for bits in self.all_flags().chain(self.components.iter().copied().flat_map(Bits::of_component)) {
            bits.clear(entries);
        }
        for entry in entries {
            let is_component = entry.function == XSAVE_LEAF && self.components.contains(&entry.index);
            if is_component || self.leaves.contains(&entry.function) {
                (entry.eax, entry.ebx, entry.ecx, entry.edx) = (0, 0, 0, 0);
            }
        }
    }
}

impl Bits {
    /// The two places that can list an XSAVE component.
    fn of_component(number: u32) -> [Self; 2] {
        [Self(XSAVE_LEAF, 0, EAX, 1 << number), Self(XSAVE_LEAF, 1, ECX, 1 << number)]
    }

    /// Whether any of the bits is set.
    fn is_in(self, entries: &[kvm_cpuid_entry2]) -> bool {
        let Self(leaf, subleaf, register, mask) = self;
        let entry = entries.iter().find(|e| (e.function, e.index) == (leaf, subleaf));
        entry.is_some_and(|e| [e.eax, e.ebx, e.ecx, e.edx].get(register).is_some_and(|bits| bits & mask != 0))
    }

    fn clear(self, entries: &mut [kvm_cpuid_entry2]) {
        let Self(leaf, subleaf, register, mask) = self;
        if let Some(e) = entries.iter_mut().find(|e| (e.function, e.index) == (leaf, subleaf))
            && let Some(bits) = [&mut e.eax, &mut e.ebx, &mut e.ecx, &mut e.edx].into_iter().nth(register)
        {
            *bits &= !mask;
        }
    }
}
