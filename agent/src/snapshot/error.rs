//! The errors of snapshots.

use std::io;

use blixard_vmm_api::VmId;

use crate::cgroup::CgroupError;
use crate::disk::DiskError;
use crate::kept::KeptError;
use crate::vmm_call::CallError;

/// Why a snapshot was not taken or kept.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The parent does not run here.
    #[error("it is a fork of {0}, which does not run here")]
    NotRunning(VmId),
    /// The parent's memory is saved in a form from which no other VM can continue.
    #[error("it is a fork of {0}, which is suspended: resume it first")]
    Suspended(VmId),
    /// The parent has been started again.
    #[error("it is a fork of {0}, which has booted again since")]
    Restarted(VmId),
    /// The parent is not running yet, or its state is not known yet.
    #[error("it is a fork of {0}, which is not ready")]
    NotReady(VmId),
    /// The parent has named volumes, which belong to one VM at a time.
    #[error(
        "it is a fork of {0}, which mounts volumes: copy the volumes and create a VM that mounts the copies"
    )]
    HasVolumes(VmId),
    /// The parent's VMM did not carry out a request.
    #[error("cannot {operation}")]
    Vmm {
        /// The request that failed.
        operation: &'static str,
        /// Why it failed.
        #[source]
        source: CallError,
    },
    /// The parent's VMM wrote more than a VM of this size can have.
    #[error("its VMM wrote {length} bytes of {what}, the maximum is {most}")]
    TooLarge {
        /// Which file.
        what: &'static str,
        /// Its length.
        length: u64,
        /// Its maximum length.
        most: u64,
    },
    /// The parent's volume cannot be copied.
    #[error("cannot copy the volume of the VM")]
    Volume(#[source] DiskError),
    /// A disk of a snapshot that is given up cannot be kept.
    #[error("cannot keep a disk of the snapshot")]
    Keep(#[source] KeptError),
    /// The memory limit of the parent's cgroup cannot be changed.
    #[error("cannot change the VM's memory limit for the snapshot")]
    Room(#[source] CgroupError),
    /// A file operation failed.
    #[error("cannot {operation}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

pub(super) fn failed(operation: &'static str) -> impl Fn(io::Error) -> SnapshotError {
    move |source| SnapshotError::Io { operation, source }
}

pub(super) fn wrong(operation: &'static str) -> impl Fn(CallError) -> SnapshotError {
    move |source| SnapshotError::Vmm { operation, source }
}
