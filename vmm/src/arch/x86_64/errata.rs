//! Features that a newer kernel or microcode is known to take from some processors. New guests there do not
//! get them, because their saved memory could not continue after such an update.
//!
//! The version of the microcode is ignored. Linux withdraws a feature unless it knows that version as
//! repaired, and its lists differ between releases.

use kvm_bindings::kvm_cpuid_entry2;

/// HLE and RTM in EBX of leaf 7.
pub const TSX: u32 = 1 << 4 | 1 << 11;

/// "Genu" and "Auth": the beginning of the vendor's name, in EBX of leaf 0.
const INTEL: u32 = 0x756E_6547;
const AMD: u32 = 0x6874_7541;

/// Leaf 1 ECX. Linux as a guest turns it off on the affected processors in any case.
const PCID: u32 = 1 << 17;
/// Leaf 7 EBX. The rest of AVX-512 builds on it.
const AVX512F: u32 = 1 << 16;
/// Leaf 7 EBX. Programs use RDRAND or the kernel instead.
const RDSEED: u32 = 1 << 18;
/// Leaf 0xD, subleaf 1, EAX. XSAVEC does the same on processors without supervisor state.
const XSAVES: u32 = 1 << 3;

/// Clears the flags that this processor may lose. The entries name the processor.
pub fn remove_uncertain(entries: &mut [kvm_cpuid_entry2]) {
    let leaf = |function| entries.iter().find(|e| e.function == function).copied().unwrap_or_default();
    let (vendor, signature) = (leaf(0).ebx, leaf(1).eax);
    let family = (signature >> 8 & 0xF) + (signature >> 20 & 0xFF);
    let model = signature >> 12 & 0xF0 | signature >> 4 & 0xF;
    let (basic, extended, xsave) = match (vendor, family, model) {
        // Alder Lake and Raptor Lake: INVLPG misses global entries with PCID, and microcode has removed the
        // AVX-512 of early samples.
        (INTEL, 6, 0x97 | 0x9A | 0xB7 | 0xBA | 0xBE | 0xBF) => (PCID, AVX512F, 0),
        // Zen and Zen 2: erratum 1386. RDSEED of model 0x47 returns constants.
        (AMD, 0x17, 0x47) => (0, RDSEED, XSAVES),
        (AMD, 0x17, _) => (0, 0, XSAVES),
        // Zen 5: RDSEED can return 0 as a success.
        (AMD, 0x1A, 0..=0x4F | 0x60..=0x7F | 0xD0..=0xD7) => (0, RDSEED, 0),
        _ => return,
    };
    for entry in entries {
        match (entry.function, entry.index) {
            (1, _) => entry.ecx &= !basic,
            (7, 0) => entry.ebx &= !extended,
            (0xD, 1) => entry.eax &= !xsave,
            _ => {}
        }
    }
}
