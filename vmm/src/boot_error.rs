//! Why a kernel cannot be loaded.

use std::fs::File;
use std::io;

use vm_memory::GuestMemoryError;

use crate::elf::ElfError;
use crate::memory::LoadError;

/// Why a VM cannot be booted.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The size of a file cannot be read.
    #[error("{file}: cannot read its size")]
    Size {
        /// `kernel`, `initramfs` or `init`.
        file: &'static str,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// Kernel, initramfs and init must be regular files.
    #[error("{0}: not a regular file")]
    NotAFile(&'static str),
    /// The kernel's header cannot be read.
    #[error("kernel: cannot read its header")]
    Header(#[source] io::Error),
    /// Neither ELF nor bzImage.
    #[error("kernel: neither a bzImage nor an ELF file")]
    NotAKernel,
    /// A bzImage that cannot be started here.
    #[error("kernel: bzImage {0}")]
    BzImage(String),
    /// A bad ELF file.
    #[error("kernel: bad ELF file")]
    Elf(#[from] ElfError),
    /// A file is truncated or cannot be read.
    #[error("{file}")]
    Load {
        /// `kernel`, `initramfs` or `init`.
        file: &'static str,
        /// What went wrong.
        #[source]
        source: LoadError,
    },
    /// The kernel needs memory that the VM does not have.
    #[error("kernel: needs guest memory up to {needed} MiB, there are {available} MiB")]
    KernelTooBig {
        /// End of the kernel while it starts, in MiB.
        needed: u64,
        /// Memory of the VM below 3 GiB, in MiB.
        available: u64,
    },
    /// The initramfs does not fit beside the kernel.
    #[error("initramfs: {size} bytes do not fit beside the kernel in {available} MiB of guest memory")]
    InitramfsTooBig {
        /// Its size in bytes.
        size: u64,
        /// Memory of the VM below 3 GiB, in MiB.
        available: u64,
    },
    /// The entry point lies where no code can be.
    #[error("kernel: entry point {0:#x} lies outside the first GiB")]
    EntryOutside(u64),
    /// The guest configuration cannot be written as JSON.
    #[error("guest: cannot write the configuration as JSON")]
    GuestConfig(#[source] serde_json::Error),
    /// Structures for the kernel do not fit.
    #[error("cannot write boot structures to guest memory")]
    Structures(#[source] GuestMemoryError),
}

pub(crate) fn file_size(file: &File, name: &'static str) -> Result<u64, BootError> {
    let data = file.metadata().map_err(|source| BootError::Size { file: name, source })?;
    if data.is_file() { Ok(data.len()) } else { Err(BootError::NotAFile(name)) }
}
