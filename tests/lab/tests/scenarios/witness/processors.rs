//! Changes the processors in a state file, as a restore with a fault would.
//!
//! `vmm/src/snapshot/README.md` has the layout of the file. The lab's VMM stores QEMU's state in it.

use std::fs;
use std::path::Path;

/// The vCPU on which the witness only checks registers, and one of these.
const VCPU: u8 = 1;
const XMM: usize = 7;
/// Where the vector registers begin: after `kvm_regs`, `kvm_sregs`, a length and the x87 state.
const XMM_IN_KVM: usize = 144 + 312 + 4 + 160;
/// The same in version 12 of QEMU's section `cpu`.
const XMM_IN_QEMU: usize = 560;
const MSR_TSC: u32 = 0x10;
const MSR_TSC_DEADLINE: u32 = 0x6E0;
/// How far the counter goes back. It must exceed what passes between the guest's readings before and after.
/// KVM's counter runs during a pause and QEMU's does not. These are about 14 s and 3 s.
const BACK_IN_KVM: u64 = 1 << 35;
const BACK_IN_QEMU: u64 = 1 << 33;

/// Gives a vector register the value that it has in a new vCPU.
pub fn forget_a_register(state: &Path) {
    edit(state, |name, section| {
        let first = match name {
            "emulator" => {
                after(section, &[b"\x03cpu\0\0\0", &[VCPU][..], b"\0\0\0\x0C"].concat()) + XMM_IN_QEMU
            }
            _ if name == format!("vcpu.{VCPU}") => XMM_IN_KVM,
            _ => return,
        };
        section[first + 16 * XMM..][..16].fill(0);
    });
}

/// Turns the time stamp counter of all vCPUs back.
pub fn turn_the_clock_back(state: &Path) {
    edit(state, |name, section| {
        if name == "emulator" {
            let at = after(section, b"\x05timer\0\0\0\0\0\0\0\x02");
            let ticks = section[at..].first_chunk_mut().unwrap();
            let now = u64::from_be_bytes(*ticks);
            *ticks = (now - BACK_IN_QEMU.min(now / 2)).to_be_bytes();
        } else if name.starts_with("vcpu.") {
            let counter = msr(section, MSR_TSC);
            let now = u64::from_le_bytes(*counter);
            let then = (now - BACK_IN_KVM.min(now / 2)).to_le_bytes();
            *counter = then;
            // Otherwise the guest would wait for its next timer interrupt as long.
            *msr(section, MSR_TSC_DEADLINE) = then;
        }
    });
}

/// The value of a model-specific register. The section ends with their list.
fn msr(section: &mut [u8], index: u32) -> &mut [u8; 8] {
    let mut entries = section.rchunks_exact_mut(12);
    entries.find(|entry| entry.starts_with(&index.to_le_bytes())).unwrap().last_chunk_mut().unwrap()
}

fn after(bytes: &[u8], header: &[u8]) -> usize {
    bytes.windows(header.len()).position(|it| it == header).unwrap() + header.len()
}

/// Passes name and content of each section to `change`, and corrects its checksum.
fn edit(state: &Path, change: impl Fn(&str, &mut [u8])) {
    let mut bytes = fs::read(state).unwrap();
    let mut rest = &mut bytes[24..];
    while !rest.is_empty() {
        let head = 8 + usize::from(rest[0]);
        let length = u32::from_le_bytes(*rest[4..].first_chunk().unwrap()) as usize;
        let section = rest.split_off_mut(..head + length).unwrap();
        let (head, content) = section.split_at_mut(head);
        change(str::from_utf8(&head[8..]).unwrap(), content);
        rest.split_off_mut(..4).unwrap().copy_from_slice(&crc32c::crc32c(section).to_le_bytes());
    }
    fs::write(state, bytes).unwrap();
}
