//! Fills KVM's nested page tables in advance: a vCPU runs a few instructions that read a byte of each page.
//!
//! `KVM_PRE_FAULT_MEMORY` does the same, but needs Linux 6.11. Reading is enough, because KVM maps a page as
//! writable if the host's page tables do (`hva_to_pfn_fast` in virt/kvm/kvm_main.c).

use kvm_ioctls::{VcpuExit, VcpuFd};
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use super::registers::{self, Entry, LARGE_PAGE, PRESENT_WRITABLE};
use crate::layout::{PAGE_TABLES, address_of_page};
use crate::memory::pages::Extent;
use crate::vcpu_thread::WaitingThread;
use crate::virtio::device::GuestMemory;

/// Pages per huge page.
const BLOCK_PAGES: u32 = 512;
/// The program sees one huge page of guest memory at a time, at this virtual address.
const WINDOW: u32 = BLOCK_PAGES * 4096;
/// The entry of the page directory that maps [`WINDOW`].
const WINDOW_ENTRY: GuestAddress = GuestAddress(PAGE_TABLES.start + 0x2000 + 8);
/// The program is in the page before its page tables. These four pages get their content back afterwards.
const BORROWED: GuestAddress = GuestAddress(PAGE_TABLES.start - 0x1000);
const BORROWED_BYTES: usize = 0x4000;
const PORT: u8 = 0x80;

/// Reads requests from [`PORT`]. Each is the address of a page, with a number of pages in its low 12 bits.
#[rustfmt::skip]
const PROGRAM: [u8; 27] = [
    0xE5, PORT,                   // next: in eax, PORT
    0x0F, 0x20, 0xDA,             //       mov rdx, cr3
    0x0F, 0x22, 0xDA,             //       mov cr3, rdx     ; the window has moved
    0x89, 0xC1,                   //       mov ecx, eax
    0x81, 0xE1, 0xFF, 0x0F, 0, 0, //       and ecx, 0xFFF
    0x8A, 0x10,                   // page: mov dl, [rax]
    0x05, 0, 0x10, 0, 0,          //       add eax, 4096
    0xE2, 0xF7,                   //       loop page
    0xEB, 0xE5,                   //       jmp next
];

/// Why the page tables were not filled. Guest memory may have changed then.
#[derive(Debug, thiserror::Error)]
pub enum PrefaultError {
    /// Guest memory is too small for the program.
    #[error(transparent)]
    Memory(#[from] GuestMemoryError),
    /// KVM refuses the registers, or cannot get a page.
    #[error(transparent)]
    Kvm(#[from] kvm_ioctls::Error),
    /// The program did not ask for the next pages.
    #[error("unexpected exit {0}")]
    Exit(String),
}

/// Lets the first vCPU read `pages` on its `thread`. It must have its CPUID, and all its registers must be
/// set afterwards.
///
/// # Errors
/// See [`PrefaultError`].
pub fn run(
    mut vcpu: VcpuFd,
    thread: &WaitingThread,
    memory: &GuestMemory,
    pages: Vec<Extent>,
) -> Result<VcpuFd, PrefaultError> {
    let mut content = vec![0; BORROWED_BYTES];
    memory.read_slice(&mut content, BORROWED)?;
    memory.write_slice(&PROGRAM, BORROWED)?;
    registers::write_page_tables(memory)?;
    let entry = Entry::Linux64 { address: BORROWED.0 };
    vcpu.set_sregs(&registers::special(entry))?;
    vcpu.set_regs(&registers::general(entry))?;
    let shared = memory.clone();
    let vcpu = thread.run(move || read_pages(&mut vcpu, &shared, &pages).map(|()| vcpu))?;
    memory.write_slice(&content, BORROWED)?;
    Ok(vcpu)
}

fn read_pages(vcpu: &mut VcpuFd, memory: &GuestMemory, pages: &[Extent]) -> Result<(), PrefaultError> {
    for (first, count) in pages.iter().copied().flat_map(within_blocks) {
        answer_next_read(vcpu, WINDOW + first % BLOCK_PAGES * 4096 + count)?;
        let block = address_of_page(first - first % BLOCK_PAGES);
        memory.write_obj(block | LARGE_PAGE | PRESENT_WRITABLE, WINDOW_ENTRY)?;
    }
    answer_next_read(vcpu, 0)?;
    // KVM would otherwise complete that read at the next entry, in the registers of the guest.
    vcpu.set_kvm_immediate_exit(1);
    match vcpu.run() {
        Err(error) if error.errno() == libc::EINTR => Ok(()),
        other => Err(PrefaultError::Exit(format!("{:?}", other?))),
    }
}

/// Runs the program until it reads the port. It gets `value` when it runs again.
fn answer_next_read(vcpu: &mut VcpuFd, value: u32) -> Result<(), PrefaultError> {
    loop {
        match vcpu.run() {
            Ok(VcpuExit::IoIn(port, data)) if port == u16::from(PORT) => {
                data.iter_mut().zip(value.to_le_bytes()).for_each(|(to, from)| *to = from);
                return Ok(());
            }
            Err(error) if error.errno() == libc::EINTR => {}
            other => return Err(PrefaultError::Exit(format!("{:?}", other?))),
        }
    }
}

/// Splits an extent at the boundaries of huge pages. No part is empty.
fn within_blocks((mut first, mut left): Extent) -> impl Iterator<Item = Extent> {
    std::iter::from_fn(move || {
        let part = (first, left.min(BLOCK_PAGES - first % BLOCK_PAGES));
        (first, left) = (first.saturating_add(part.1), left - part.1);
        (part.1 > 0).then_some(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_are_split_at_huge_pages_and_continue_above_the_hole() {
        let parts = |extent| within_blocks(extent).map(|(first, count)| (address_of_page(first), count));
        let expected = [((3 << 30) - 8192, 2), (4 << 30, 512), ((4 << 30) + (2 << 20), 1)];
        assert_eq!(parts(((3 << 18) - 2, 515)).collect::<Vec<_>>(), expected);
        assert_eq!(parts((7, 0)).count(), 0);
    }
}
