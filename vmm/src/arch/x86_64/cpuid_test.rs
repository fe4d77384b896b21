//! The CPUID of guests on several processors. The tables are constructed from public data of the Firecracker
//! project, not recorded on hardware by this one: see `tests/cpuid/README.md`.

use std::arch::x86_64::CpuidResult;

use kvm_bindings::kvm_cpuid_entry2;

use super::cpuid::Template;
use crate::snapshot::codec::{Reader, Writer};
use crate::snapshot::plain;

const SKYLAKE: &str = include_str!("../../../tests/cpuid/skylake-6.1.txt");
const ICE_LAKE: &str = include_str!("../../../tests/cpuid/ice-lake-6.1.txt");
const SAPPHIRE_RAPIDS: &str = include_str!("../../../tests/cpuid/sapphire-rapids-6.1.txt");
pub const GRANITE_RAPIDS: &str = include_str!("../../../tests/cpuid/granite-rapids-6.18.txt");
const ALDER_LAKE: &str = include_str!("../../../tests/cpuid/alder-lake-6.1.txt");
const MILAN: &str = include_str!("../../../tests/cpuid/milan-6.1.txt");
const GENOA: &str = include_str!("../../../tests/cpuid/genoa-6.18.txt");
const ALL: [&str; 7] = [SKYLAKE, ICE_LAKE, SAPPHIRE_RAPIDS, GRANITE_RAPIDS, ALDER_LAKE, MILAN, GENOA];

pub fn table(text: &str) -> Vec<kvm_cpuid_entry2> {
    let entry = |line: &str| {
        let numbers: Vec<_> = line.split(' ').map(|word| u32::from_str_radix(word, 16).unwrap()).collect();
        let [function, index, flags, eax, ebx, ecx, edx] = numbers.try_into().unwrap();
        kvm_cpuid_entry2 { function, index, flags, eax, ebx, ecx, edx, padding: [0; 3] }
    };
    text.lines().map(entry).collect()
}

fn host(text: &str) -> Template {
    Template::new(&table(text), 6, true)
}

/// A guest whose snapshot has all that KVM reports. The guests of older versions have a part of that.
fn older(text: &str) -> Template {
    saved(&table(text))
}

fn saved(entries: &[kvm_cpuid_entry2]) -> Template {
    let mut to = Writer::new();
    to.u32(entries.len() as u32);
    entries.iter().for_each(|entry| plain::write(&mut to, entry));
    Template::restore(&mut Reader::new(&to.into_bytes()), 6).unwrap()
}

/// The CPUID instruction of the last vCPU.
fn instruction(guest: &Template) -> impl Fn(u32, u32) -> [u32; 4] + use<> {
    let cpuid = guest.for_vcpu(5).unwrap();
    move |leaf, subleaf| {
        let entry = cpuid.as_slice().iter().find(|e| (e.function, e.index) == (leaf, subleaf));
        entry.map_or([0; 4], |e| [e.eax, e.ebx, e.ecx, e.edx])
    }
}

/// The incomplete features of a guest. The rules are those of XSETBV (SDM 1, 13.3) and of feature detection,
/// written independently of the table under test.
fn incomplete(guest: &Template) -> Vec<&'static str> {
    let cpuid = instruction(guest);
    let ([_, _, basic, _], [_, b, c, d], [a1, _, _, d1]) = (cpuid(1, 0), cpuid(7, 0), cpuid(7, 1));
    let ([xcr0, _, size, _], [xsave_flags, _, xss, _]) = (cpuid(0xD, 0), cpuid(0xD, 1));
    let bit = |register: u32, number: u32| register >> number & 1 == 1;
    let state = |flag: bool, mask: u32| (xcr0 | xss) & mask == if flag { mask } else { 0 };
    let (xsave, avx, avx512, amx) = (bit(basic, 26), bit(basic, 28), bit(b, 16), bit(d, 24));
    let end = (2..32).rfind(|n| bit(xcr0, *n)).map_or(576, |n| cpuid(0xD, n)[0] + cpuid(0xD, n)[1]);
    let rules = [
        ("XSAVE", state(xsave, 3) && (xsave || xcr0 | xss | xsave_flags == 0)),
        ("size", !xsave || size == end),
        ("subleaves", (2..32).all(|n| bit(xcr0 | xss, n) == (cpuid(0xD, n)[0] != 0))),
        (
            "AVX",
            state(avx, 4) && (avx || [basic & 0x2000_1000, b & 0x1_0020, c & 0x600, a1 & 0x10] == [0; 4]),
        ),
        ("AVX-512", state(avx512, 0xE0)),
        ("extensions", avx512 || [b & 0xDC22_0000, c & 0x5842, d & 0x80_010C, a1 & 0x20] == [0; 4]),
        ("AVX10", bit(d1, 19) == (cpuid(0x24, 0)[1] != 0) && (avx512 || !bit(d1, 19))),
        ("MPX", state(bit(b, 14), 0x18) && guest.has_msr(0xD90) == bit(b, 14)),
        ("PKU", state(bit(c, 3), 0x200)),
        ("CET", state(bit(c, 7) || bit(d, 20), 0x1800) && guest.has_msr(0x6A2) == bit(xss, 11)),
        ("XSAVES", xss == 0 || bit(xsave_flags, 3)),
        ("AMX", state(amx, 0x6_0000) && (amx || [d & 0x240_0000, a1 & 1 << 21, cpuid(0x1D, 1)[0]] == [0; 3])),
        ("APX", state(bit(d1, 21), 1 << 19)),
        ("LA57", cpuid(0x8000_0008, 0)[0] >> 8 & 0xFF == if bit(c, 16) { 57 } else { 48 }),
    ];
    rules.into_iter().filter(|(_, holds)| !holds).map(|(name, _)| name).collect()
}

#[test]
fn each_processor_offers_whole_features_and_loses_only_the_hidden_ones() {
    // XCR0, IA32_XSS, and the bits that leaf 7 loses.
    let expected = [
        (SKYLAKE, 0x2E7, 0, [0, 0x4810, 0, 0]),
        (ICE_LAKE, 0x2E7, 0, [0, 1 << 2, 1 << 30, 0]),
        (SAPPHIRE_RAPIDS, 0x2E7, 0, [0, 0, 0x20, 0x341_0000]),
        (GRANITE_RAPIDS, 0x2E7, 0x1800, [0, 0, 0xA0, 0x341_0000]),
        (ALDER_LAKE, 0x207, 0, [0, 0, 0x20, 0]),
        (MILAN, 0x207, 0, [0; 4]),
        (GENOA, 0x2E7, 0, [0, 0, 0x80, 0]),
    ];
    for (text, xcr0, xss, lost) in expected {
        let (cpuid, kvm) = (instruction(&host(text)), instruction(&older(text)));
        assert_eq!(incomplete(&host(text)), [""; 0]);
        assert_eq!((cpuid(0xD, 0)[0], cpuid(0xD, 1)[2]), (xcr0, xss));
        assert_eq!([0, 1, 2, 3].map(|at| kvm(7, 0)[at] ^ cpuid(7, 0)[at]), lost);
        assert_eq!(cpuid(1, 0)[2], if text == ALDER_LAKE { 0xF7F8_3203 } else { 0xF7FA_3203 });
        for leaf in [0xA, 0x12, 0x1D, 0x1E, 0x1F, 0x8000_000A, 0x8000_001F, 0x8000_0022] {
            assert_eq!(cpuid(leaf, 0), [0; 4], "{leaf:#x}");
        }
        for leaf in [0, 2, 6, 0x24, 0x4000_0000, 0x4000_0001, 0x8000_0007, 0x8000_0008, 0x8000_0021] {
            assert_eq!(cpuid(leaf, 0), kvm(leaf, 0), "{leaf:#x}");
        }
    }
}

#[test]
fn the_part_of_amx_that_kvm_reports_without_permission_is_removed() {
    for (text, xcr0) in [(SAPPHIRE_RAPIDS, 0x2_02E7), (GRANITE_RAPIDS, 0x2E7)] {
        assert_eq!(instruction(&older(text))(0xD, 0)[0], xcr0);
        assert_eq!(incomplete(&older(text)), ["AMX"]);
        assert_eq!(instruction(&host(text))(0xD, 0), [0x2E7, 0xA88, 0xA88, 0]);
    }
}

#[test]
fn tracing_apx_and_core_types_stay_hidden_if_kvm_reports_them() {
    let mut entries = table(ALDER_LAKE);
    for entry in &mut entries {
        match (entry.function, entry.index) {
            (7, 0) => (entry.ebx, entry.edx) = (entry.ebx | 1 << 25, entry.edx | 1 << 15 | 1 << 19),
            (7, 1) => entry.edx |= 1 << 21,
            (0xD, 0) => entry.eax |= 1 << 19,
            (0xD, 1) => entry.ecx |= 1 << 8 | 1 << 15,
            (0x14 | 0x1A | 0x1C, _) => entry.eax = 1,
            _ => {}
        }
    }
    let [with, without] =
        [Template::new(&entries, 6, true), host(ALDER_LAKE)].map(|it| it.for_vcpu(0).unwrap());
    assert_eq!(with.as_slice(), without.as_slice());
}

#[test]
#[cfg_attr(miri, ignore = "too slow")]
fn features_stay_whole_whichever_bit_a_baseline_lacks() {
    for text in ALL {
        let whole = host(text).baseline();
        for (at, leaf) in whole.features.iter().enumerate() {
            for bit in (0..128).filter(|bit| leaf.bits[bit / 32] >> (bit % 32) & 1 == 1) {
                let (mut guest, mut baseline) = (host(text), whole.clone());
                baseline.features[at].bits[bit / 32] ^= 1 << (bit % 32);
                guest.limit(&baseline).unwrap();
                assert_eq!(incomplete(&guest), [""; 0], "without bit {bit} of {leaf:x?}");
            }
        }
    }
}

#[test]
#[cfg_attr(miri, ignore = "too slow")]
fn a_guest_with_the_baseline_of_two_processors_moves_between_them() {
    for vendor in [&ALL[..5], &ALL[5..]] {
        for (from, to) in vendor.iter().flat_map(|from| vendor.iter().map(move |to| (from, to))) {
            for version in [host, older] {
                let mut guest = host(from);
                guest.limit(&version(from).baseline().intersect(&version(to).baseline()).unwrap()).unwrap();
                assert_eq!(incomplete(&guest), [""; 0]);
                guest.check_on(&host(to)).unwrap();
            }
        }
    }
}

#[test]
fn snapshots_and_baselines_of_older_versions_fit_their_host() {
    for text in ALL {
        let mut here = host(text);
        older(text).check_on(&here).unwrap();
        here.limit(&older(text).baseline()).unwrap();
        older(text).check_on(&here).unwrap();
    }
    assert!(older(SAPPHIRE_RAPIDS).check_on(&host(ICE_LAKE)).is_err());
}

#[test]
fn an_update_that_withdraws_a_feature_strands_only_guests_of_older_versions() {
    type Withdraw = fn(&mut kvm_cpuid_entry2);
    let rdseed: Withdraw = |e| e.ebx &= !(1 << 18);
    // A table, the signature of a processor, and what an update changes in one leaf.
    let updates: [(_, u32, (u32, u32), Withdraw, _); 6] = [
        (GENOA, 0xB0_0F21, (7, 0), rdseed, "RDSEED"),
        (GENOA, 0xB4_0F40, (7, 0), rdseed, "RDSEED"),
        (MILAN, 0x83_0F10, (0xD, 1), |e| e.eax &= !(1 << 3), "XSAVES"),
        (ALDER_LAKE, 0xB_0671, (1, 0), |e| e.ecx &= !(1 << 17), "PCID"),
        (SKYLAKE, 0x5_0654, (7, 0), |e| e.ebx &= !0x810, "TSX (HLE), TSX (RTM)"),
        (SKYLAKE, 0x5_0654, (7, 0), |e| e.ebx &= !(1 << 14), "MPX"),
    ];
    let processor = |text, signature| {
        let mut entries = table(text);
        entries.iter_mut().filter(|e| e.function == 1).for_each(|e| e.eax = signature);
        entries
    };
    for (text, signature, leaf, withdraw, name) in updates {
        let mut entries = processor(text, signature);
        let (before, old) = (Template::new(&entries, 6, true), saved(&entries));
        entries.iter_mut().filter(|e| (e.function, e.index) == leaf).for_each(withdraw);
        let after = Template::new(&entries, 6, true);
        assert_eq!(before.baseline(), after.baseline(), "{name}");
        assert_eq!(incomplete(&after), [""; 0]);
        before.check_on(&after).unwrap();
        old.check_on(&before).unwrap();
        let refusal = old.check_on(&after).unwrap_err().to_string();
        assert!(refusal.contains(&format!("lacks {name};")) && refusal.contains("microcode"), "{refusal}");
    }
    // Zen 4 and Zen 6 lose nothing.
    for signature in [0xA1_0F11, 0xB5_0F00] {
        let cpuid = instruction(&Template::new(&processor(GENOA, signature), 6, true));
        assert_eq!((cpuid(7, 0)[1], cpuid(0xD, 1)[0]), (0xF1BF_07AB, 0xF));
    }
}

#[test]
fn the_extension_of_avx_512_in_a_leaf_of_amd_needs_avx_512() {
    const BMM: u32 = 1 << 23;
    for (text, shown) in [(GENOA, BMM), (MILAN, 0)] {
        let mut entries = table(text);
        entries.iter_mut().filter(|entry| entry.function == 0x8000_0021).for_each(|entry| entry.eax |= BMM);
        assert_eq!(instruction(&Template::new(&entries, 6, true))(0x8000_0021, 0)[0] & BMM, shown);
    }
}

#[test]
fn older_snapshots_fit_a_software_kvm_that_lists_components_without_xsave() {
    /// Leaves of the snapshot in `tests/golden/1-devices`.
    const SOFTWARE: &str = "1 0 0 a0671 20800 81202000 f8bfbff
7 0 1 2 1802852 1a010104 20010000
d 0 1 e7 a80 a80 0
d 2 1 100 240 0 0
d 5 1 40 440 0 0
d 6 1 200 480 0 0
d 7 1 400 680 0 0
80000008 0 0 3930 0 0 0";
    let mut here = host(SOFTWARE);
    assert_eq!(incomplete(&here), [""; 0]);
    older(SOFTWARE).check_on(&here).unwrap();
    here.limit(&older(SOFTWARE).baseline()).unwrap();
}

#[test]
fn a_guest_has_the_registers_of_its_features_only() {
    for guest in ALL.map(host) {
        // TSC, SPEC_CTRL, ARCH_CAPABILITIES, MISC_ENABLE, PAT, TSC_DEADLINE, XSS, kvmclock, TSC_AUX, HWCR.
        for msr in [0x10, 0x48, 0x10A, 0x1A0, 0x277, 0x6E0, 0xDA0, 0x4B56_4D01, 0xC000_0103, 0xC001_0015] {
            assert!(guest.has_msr(msr), "{msr:#x}");
        }
        // UMWAIT_CONTROL, XFD, PERF_CAPABILITIES, VMX_BASIC, Hyper-V, a counter of AMD.
        for msr in [0xE1, 0x1C4, 0x345, 0x480, 0x4000_0000, 0xC001_0004] {
            assert!(!guest.has_msr(msr), "{msr:#x}");
        }
    }
    assert!([0xE1, 0x1C4].iter().all(|msr| older(SAPPHIRE_RAPIDS).has_msr(*msr)));
    assert!(older(GENOA).has_msr(0x6A7));
}

#[test]
fn only_the_last_cache_is_shared_whatever_the_topology_of_the_host() {
    for text in ALL {
        let cpuid = instruction(&host(text));
        let leaf = if [MILAN, GENOA].contains(&text) { 0x8000_001D } else { 4 };
        assert_eq!([0, 1, 2, 3].map(|cache| cpuid(leaf, cache)[0] >> 14 & 0xFFF), [0, 0, 0, 5]);
        assert_eq!((cpuid(1, 0)[1], cpuid(0xB, 1)), (0x0506_0800, [3, 6, 0x201, 5]));
    }
}

#[test]
fn the_host_fills_in_the_name_and_the_caches_that_kvm_leaves_empty() {
    for (text, last) in [(MILAN, 0x8000_0005), (GENOA, 0x8000_0004)] {
        let mut guest = host(text);
        guest.show_name_and_caches(|eax| CpuidResult { eax, ebx: 1, ecx: 2, edx: 3 });
        let cpuid = instruction(&guest);
        let filled =
            table(text).into_iter().map(|e| e.function).filter(|leaf| cpuid(*leaf, 0) == [*leaf, 1, 2, 3]);
        assert!(filled.eq(0x8000_0002..=last));
    }
}
