//! Why a VM cannot start.

use std::io;

use blixard_vmm_api::ExitReason;
use blixard_vmm_api::config::ConfigError;

use crate::arch::x86_64::prefault::PrefaultError;
use crate::boot_error::BootError;
use crate::descriptors::DescriptorError;
use crate::devices::generation::GenerationError;
use crate::kvm::KvmError;
use crate::memory::MemoryError;
use crate::migration::receiver::ReceiveError;
use crate::pci::FUNCTIONS_MAX;
use crate::sandbox::SandboxError;
use crate::snapshot::codec::Invalid;
use crate::snapshot::restore_error::RestoreError;
use crate::vcpu::VcpuError;
use crate::vfio::VfioError;
use crate::virtio::balloon::BalloonError;
use crate::virtio::block::BlockError;
use crate::virtio::fs::DaemonError;
use crate::virtio::net::NetError;
use crate::virtio::pmem::PmemError;
use crate::virtio::rng::RngError;
use crate::virtio::vsock::VsockError;

/// Why a spare does not run a VM.
#[derive(Debug, thiserror::Error)]
pub enum SpareError {
    /// The nested page tables cannot be filled.
    #[error("cannot map the pages of the template into the guest")]
    Prefault(#[from] PrefaultError),
    /// The socket has failed, or its message is wrong.
    #[error("cannot receive the VM")]
    Handover(#[source] io::Error),
    /// The kernel refuses the limit that came with the VM.
    #[error("cannot limit the size of files")]
    Limit(#[source] io::Error),
    /// The VM does not fit what was prepared.
    #[error("the VM needs another template or none, other memory options, a CPU baseline or more devices")]
    Differs,
}

/// Why a VM does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is refused.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// This program lacks what a part of the configuration needs.
    #[error("{0}: only blixard-vmm-run offers this")]
    Extra(&'static str),
    /// A descriptor is not what the configuration says.
    #[error(transparent)]
    Descriptor(#[from] DescriptorError),
    /// The kernel does not create the VM.
    #[error(transparent)]
    Kvm(#[from] KvmError),
    /// Guest memory cannot be created.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// Kernel or initramfs is refused.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// A disk is refused.
    #[error("disks.{id}")]
    Block {
        /// Its name.
        id: String,
        /// What is wrong with it.
        #[source]
        source: BlockError,
    },
    /// A nic is refused.
    #[error("nics.{id}")]
    Net {
        /// Its name.
        id: String,
        /// What is wrong with it.
        #[source]
        source: NetError,
    },
    /// A persistent memory is refused.
    #[error("pmem.{id}")]
    Pmem {
        /// Its name.
        id: String,
        /// What is wrong with it.
        #[source]
        source: PmemError,
    },
    /// No guest address is left for a persistent memory.
    #[error("pmem.{0}: no guest address is left for it")]
    PmemPlace(String),
    /// The daemon of a virtio-fs device has failed. This also ends a VM that runs.
    #[error("shared file system {0}")]
    FileSystem(String, #[source] DaemonError),
    /// The guest cannot get a device of the host.
    #[error("passthrough")]
    Vfio(#[from] VfioError),
    /// The balloon cannot be created.
    #[error("balloon")]
    Balloon(#[source] BalloonError),
    /// The vsock device is refused.
    #[error("vsock")]
    Vsock(#[source] VsockError),
    /// The entropy device cannot be created.
    #[error("rng")]
    Rng(#[source] RngError),
    /// There are more devices than the PCI bus has places for.
    #[error("{0} devices are configured, at most {FUNCTIONS_MAX} are allowed")]
    TooManyDevices(usize),
    /// The host's processor lacks something that the CPU baseline promises.
    #[error(transparent)]
    Cpu(Invalid),
    /// The VM cannot get a generation id.
    #[error(transparent)]
    Generation(#[from] GenerationError),
    /// A snapshot is refused.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// A VM cannot be received.
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    /// A spare cannot be prepared, or does not fit the VM.
    #[error("spare VMM")]
    Spare(#[from] SpareError),
    /// A vCPU cannot be started.
    #[error(transparent)]
    Vcpu(#[from] VcpuError),
    /// A filter cannot be applied.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The console, the control socket or the loop cannot be set up.
    #[error("cannot set up {what}")]
    Set {
        /// The part that failed.
        what: &'static str,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

impl StartError {
    /// The reason that the process reports to its parent.
    pub fn exit_reason(&self) -> ExitReason {
        let detail = crate::chain(self);
        match self {
            Self::Receive(error) => error.exit_reason(),
            Self::Config(_)
            | Self::Extra(_)
            | Self::Descriptor(_)
            | Self::Boot(_)
            | Self::Block { .. }
            | Self::Net { .. }
            | Self::Pmem { .. }
            | Self::PmemPlace(_)
            | Self::Vsock(_)
            | Self::Restore(_)
            | Self::Cpu(_)
            | Self::TooManyDevices(_) => ExitReason::BadConfig { detail },
            Self::Kvm(_)
            | Self::Memory(_)
            | Self::Rng(_)
            | Self::Generation(_)
            | Self::Balloon(_)
            | Self::FileSystem(..)
            | Self::Vfio(_)
            | Self::Spare(_)
            | Self::Vcpu(_)
            | Self::Sandbox(_)
            | Self::Set { .. } => ExitReason::HostProblem { detail },
        }
    }
}

pub(super) fn set(what: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::Set { what, source }
}
