//! Loads the kernel, the initramfs and their boot parameters into guest memory, and refuses what does not
//! fit.
//!
//! A bzImage is entered at its 64-bit entry point. An ELF kernel is entered at its PVH entry point if it has
//! one, otherwise at its ELF entry point in 64-bit mode. Only the headers of a file pass through the VMM's
//! own memory. The rest is read or mapped directly to its place in guest memory ([`crate::image`]), which is
//! fresh and therefore zero, so no .bss is cleared.

use std::fs::File;
use std::os::unix::fs::FileExt;

use blixard_vmm_api::VmConfig;
use blixard_vmm_api::guest::GuestConfig;
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use crate::arch::x86_64::boot_params::{self, Initramfs, SETUP_HEADER};
use crate::arch::x86_64::registers::{self, Entry};
use crate::arch::x86_64::{acpi, boot_params::write_cmdline};
use crate::boot_error::{BootError, file_size};
use crate::elf::{self, ElfError};
use crate::image::Images;
use crate::initramfs::{self, Part};
use crate::layout::{KERNEL_START, MIB};
use crate::memory;
use crate::virtio::device::GuestMemory;

/// The boot page tables end here, so a 64-bit entry point must lie below.
const MAPPED_END: u64 = 1 << 30;
const PAGE: u64 = 4096;
/// Version 2.12 of the boot protocol, the first with `xloadflags`.
const PROTOCOL_MIN: u16 = 0x020C;
/// `XLF_KERNEL_64`: there is a 64-bit entry at 0x200.
const XLF_KERNEL_64: u16 = 1;
/// Highest address for an initramfs if the kernel does not name one.
const INITRAMFS_MAX: u64 = 0x37FF_FFFF;

/// The files from which a guest boots.
pub struct Files {
    pub kernel: File,
    pub initramfs: Option<File>,
    pub init: Option<File>,
}

/// A kernel in guest memory.
struct Kernel {
    entry: Entry,
    /// First and one past the last address that it uses while it starts.
    start: u64,
    end: u64,
    /// Its setup header; empty for ELF.
    header: Vec<u8>,
    initramfs_max: u64,
}

/// Loads everything. Returns how the first vCPU enters the kernel, what is mapped from the files, and where
/// the initramfs lies.
///
/// # Errors
/// A file is invalid or does not fit.
pub fn load(
    guest: &GuestMemory,
    config: &VmConfig,
    files: &Files,
    host: &acpi::HostDevices,
) -> Result<(Entry, Images, Initramfs), BootError> {
    let mut images = Images::new(config.memory.merge);
    let kernel = load_kernel(guest, &mut images, &files.kernel)?;
    let initramfs = load_initramfs(guest, &mut images, &kernel, files, config.guest.as_ref())?;
    write_structures(guest, config, &kernel, initramfs, host).map_err(BootError::Structures)?;
    Ok((kernel.entry, images, initramfs))
}

fn write_structures(
    guest: &GuestMemory,
    config: &VmConfig,
    kernel: &Kernel,
    initramfs: Initramfs,
    host: &acpi::HostDevices,
) -> Result<(), GuestMemoryError> {
    write_cmdline(guest, &config.cmdline)?;
    match kernel.entry {
        Entry::Linux64 { .. } => boot_params::write_zero_page(guest, &kernel.header, initramfs)?,
        Entry::Pvh { .. } => boot_params::write_pvh(guest, initramfs)?,
    }
    acpi::write(guest, config.vcpus, host)?;
    registers::write_tables(guest, kernel.entry)
}

fn load_kernel(guest: &GuestMemory, images: &mut Images, file: &File) -> Result<Kernel, BootError> {
    let size = file_size(file, "kernel")?;
    let mut head = vec![0; 4096];
    let got = file.read_at(&mut head, 0).map_err(BootError::Header)?;
    head.truncate(got);
    let kernel = match (head.get(..4), head.get(0x202..0x206)) {
        (Some(b"\x7fELF"), _) => load_elf(guest, images, file, size, &head)?,
        (_, Some(b"HdrS")) => load_bzimage(guest, images, file, size, &head)?,
        _ => return Err(BootError::NotAKernel),
    };
    let address = match kernel.entry {
        Entry::Linux64 { address } => address,
        Entry::Pvh { address } => address.into(),
    };
    if !(KERNEL_START..MAPPED_END).contains(&address) {
        return Err(BootError::EntryOutside(address));
    }
    Ok(kernel)
}

fn check_fits(guest: &GuestMemory, start: u64, size: u64) -> Result<u64, BootError> {
    let (low, _) = memory::sizes(guest);
    let end = start.checked_add(size);
    match end {
        Some(end) if end <= low => Ok(end),
        _ => {
            let needed = end.unwrap_or(u64::MAX).div_ceil(MIB);
            Err(BootError::KernelTooBig { needed, available: low / MIB })
        }
    }
}

fn load_elf(
    guest: &GuestMemory,
    images: &mut Images,
    file: &File,
    size: u64,
    head: &[u8],
) -> Result<Kernel, BootError> {
    let image = elf::parse(head, file, size)?;
    let (mut start, mut end) = (u64::MAX, 0);
    for segment in &image.segments {
        if segment.address < KERNEL_START {
            return Err(ElfError::SegmentTooLow(segment.address).into());
        }
        end = end.max(check_fits(guest, segment.address, segment.memory_size)?);
        start = start.min(segment.address);
        images
            .place(guest, segment.address, file, segment.offset, segment.file_size)
            .map_err(|source| BootError::Load { file: "kernel", source })?;
    }
    let entry = match image.pvh_entry {
        Some(address) => Entry::Pvh { address },
        None => Entry::Linux64 { address: image.entry },
    };
    Ok(Kernel { entry, start, end, header: vec![], initramfs_max: INITRAMFS_MAX })
}

fn load_bzimage(
    guest: &GuestMemory,
    images: &mut Images,
    file: &File,
    size: u64,
    head: &[u8],
) -> Result<Kernel, BootError> {
    let field = |offset: usize, length: usize| -> u64 {
        let bytes = head.get(offset..offset + length).unwrap_or_default();
        bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
    };
    let refuse = |problem: &str| Err(BootError::BzImage(problem.into()));
    if field(0x1FE, 2) != 0xAA55 {
        return refuse("without boot signature");
    }
    if field(0x206, 2) < PROTOCOL_MIN.into() {
        return refuse("with a boot protocol older than 2.12 (Linux 3.8)");
    }
    if field(0x236, 2) & u64::from(XLF_KERNEL_64) == 0 {
        return refuse("without 64-bit entry");
    }
    let setup_sectors = match field(0x1F1, 1) {
        0 => 4,
        sectors => sectors,
    };
    let offset = (setup_sectors + 1) * 512;
    // The header has the length of the protected-mode code in units of 16 bytes. A file may be longer
    // (signatures).
    let length = field(0x1F4, 4) * 16;
    if length == 0 || offset + length > size {
        return Err(BootError::BzImage(format!("is truncated: {size} bytes, {} needed", offset + length)));
    }
    let (start, init_size) = (field(0x258, 8), field(0x260, 4));
    if start < KERNEL_START || start % PAGE != 0 {
        return Err(BootError::BzImage(format!("has the invalid load address {start:#x}")));
    }
    let end = check_fits(guest, start, init_size.max(length))?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    images
        .place(guest, start, file, offset, length)
        .map_err(|source| BootError::Load { file: "kernel", source })?;
    // The header ends where the jump at 0x200 leads (its displacement is at 0x201).
    let header_end = 0x202 + usize::try_from(field(0x201, 1)).unwrap_or(0);
    let header_start = usize::try_from(SETUP_HEADER).unwrap_or(0);
    let header = head.get(header_start..header_end).unwrap_or_default().to_vec();
    let initramfs_max = field(0x22C, 4);
    Ok(Kernel { entry: Entry::Linux64 { address: start + 0x200 }, start, end, header, initramfs_max })
}

/// Places the initramfs as high as the kernel allows, or in the gap below the kernel when memory is small.
fn place(guest: &GuestMemory, kernel: &Kernel, size: u64) -> Option<u64> {
    let (low, _) = memory::sizes(guest);
    let top = low.min(kernel.initramfs_max.saturating_add(1));
    let high = top.checked_sub(size).map(|start| start / PAGE * PAGE).filter(|start| *start >= kernel.end);
    let gap =
        || kernel.start.checked_sub(size).map(|start| start / PAGE * PAGE).filter(|s| *s >= KERNEL_START);
    high.or_else(gap)
}

fn load_initramfs(
    guest: &GuestMemory,
    images: &mut Images,
    kernel: &Kernel,
    files: &Files,
    config: Option<&GuestConfig>,
) -> Result<Initramfs, BootError> {
    let Some(file) = &files.initramfs else { return Ok(Initramfs::default()) };
    let parts = initramfs::parts(file, files.init.as_ref(), config)?;
    let aligned = |at: u64| at.checked_next_multiple_of(4).unwrap_or(u64::MAX);
    let size = parts.iter().fold(0, |at, part| aligned(at).saturating_add(part.size()));
    let too_big = || BootError::InitramfsTooBig { size, available: memory::sizes(guest).0 / MIB };
    let start = place(guest, kernel, size).ok_or_else(too_big)?;
    let mut at = start;
    for part in &parts {
        let length = usize::try_from(part.size()).map_err(|_| too_big())?;
        match part {
            Part::File(name, file, range) => images
                .place(guest, at, file, range.start, length)
                .map_err(|source| BootError::Load { file: name, source })?,
            Part::Bytes(bytes) => {
                guest.write_slice(bytes, GuestAddress(at)).map_err(BootError::Structures)?
            }
        }
        at = aligned(at + part.size());
    }
    Ok(Initramfs { start, size })
}
