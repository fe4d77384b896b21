//! Why a snapshot cannot be restored.

use std::io;

use super::file::FileError;
use crate::arch::x86_64::vcpu_state::VcpuStateError;
use crate::descriptors::DescriptorError;
use crate::kvm::KvmError;
use crate::memory::MemoryError;

/// Why a snapshot is refused.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A descriptor is missing.
    #[error(transparent)]
    Descriptor(#[from] DescriptorError),
    /// A state file is refused.
    #[error(transparent)]
    File(#[from] FileError),
    /// A memory file is refused.
    #[error("snapshot: memory file: {0}")]
    MemoryFile(String),
    /// A memory file cannot be read.
    #[error("snapshot: cannot read the memory file")]
    ReadMemory(#[source] io::Error),
    /// Memory cannot be mapped.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The configuration does not fit the snapshot.
    #[error("snapshot: section machine: {0}")]
    Machine(String),
    /// The state of a vCPU cannot be restored.
    #[error("snapshot: section vcpu.{index}")]
    Vcpu {
        /// Which.
        index: usize,
        /// Why.
        #[source]
        source: VcpuStateError,
    },
    /// The time stamp counter has another frequency, to which this host cannot scale.
    #[error(
        "snapshot: section vcpu.{index}: time stamp counter of {saved} kHz, this host has {host} kHz and cannot scale it"
    )]
    Tsc {
        /// Which vCPU.
        index: usize,
        /// Frequency in the snapshot.
        saved: u32,
        /// Frequency of this host.
        host: u32,
    },
    /// The VM's clock cannot be restored.
    #[error("snapshot: section clock")]
    Clock(#[source] KvmError),
    /// Another call to KVM fails.
    #[error(transparent)]
    Kvm(#[from] KvmError),
}
