//! A guest that only halts, so that it also runs where KVM cannot run Linux. It is an ELF file with a PVH
//! note, which a node accepts as a kernel.

use blixard_api::client::Upload;

use crate::local::upload;

/// Where the code is loaded.
const BASE: u64 = 0x10_0000;
/// `hlt; jmp` back to it
const CODE: [u8; 3] = [0xF4, 0xEB, 0xFD];
const HEADER_BYTES: u16 = 64;
const SEGMENT_HEADER_BYTES: u16 = 56;
const PT_LOAD: u32 = 1;
const PT_NOTE: u32 = 4;
/// The type of the note with the entry point.
const XEN_ELFNOTE_PHYS32_ENTRY: u32 = 18;

/// The bundle for `kernel import`.
pub fn kernel() -> Upload {
    upload::of_files(0o644, vec![("kernel", elf()), ("release", b"0-small\n".into())])
}

/// An image, because each VM needs one. The guest never reads it.
pub fn image(run: &str) -> Upload {
    upload::of_files(0o644, vec![("run", run.into())])
}

fn elf() -> Vec<u8> {
    let mut note = [4, 8, XEN_ELFNOTE_PHYS32_ENTRY].map(u32::to_le_bytes).concat();
    note.extend(b"Xen\0");
    note.extend(BASE.to_le_bytes());
    let note_at = u64::from(HEADER_BYTES + 2 * SEGMENT_HEADER_BYTES);
    let code_at = note_at + note.len() as u64;

    // The file is an executable for x86-64, with two segments and no sections.
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    file.extend([2, 62].map(u16::to_le_bytes).concat());
    file.extend(1u32.to_le_bytes());
    file.extend([BASE, HEADER_BYTES.into(), 0].map(u64::to_le_bytes).concat());
    file.extend([0; 4]);
    file.extend([HEADER_BYTES, SEGMENT_HEADER_BYTES, 2, 0, 0, 0].map(u16::to_le_bytes).concat());
    for (kind, at, address, size) in [(PT_LOAD, code_at, BASE, CODE.len()), (PT_NOTE, note_at, 0, note.len())]
    {
        file.extend([kind, 7].map(u32::to_le_bytes).concat());
        file.extend([at, address, address, size as u64, size as u64, 4].map(u64::to_le_bytes).concat());
    }
    [file, note, CODE.into()].concat()
}
