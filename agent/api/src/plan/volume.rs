//! The volumes of a plan, and how VMs mount them.

use blixard_project::ProjectName;
use blixard_vmm_api::{VmId, VolumeId};
use serde::{Deserialize, Serialize};

/// Smallest volume in bytes: below this an ext4 file system with a journal has no room for files.
pub const VOLUME_BYTES_MIN: u64 = 16 << 20;
/// Largest volume in bytes (16 TiB: ext4 with 4 KiB blocks).
pub const VOLUME_BYTES_MAX: u64 = 16 << 40;
/// Maximum number of named volumes that one VM mounts: a VMM has 16 disks, of which up to three are its own.
pub const MOUNTS_MAX: usize = 13;
/// The bits of a named volume's id that make its serial number in the guest: the last 20 characters.
pub const SERIAL_BITS: u128 = (1 << 100) - 1;
/// Longest path of a mount in bytes.
pub const MOUNT_PATH_MAX: usize = 1024;

/// A VM's own disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskPlan {
    /// Size in bytes, a multiple of 1 MiB, [`VOLUME_BYTES_MIN`] to [`VOLUME_BYTES_MAX`]. A volume that is
    /// smaller grows, also while its VM runs. None ever shrinks.
    pub size_bytes: u64,
}

/// A named volume: a disk with an ext4 file system that belongs to no VM and outlives those that mount it.
///
/// Unless it is shared, VMs either all mount it read-only, or one of them writes to it. The agent and the
/// kernel enforce this whatever the plan says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedVolumePlan {
    /// Identity, which no VM and no other volume has.
    pub id: VolumeId,
    /// Name for messages. It may change.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its project, as in `VmPlan::project`.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub project: ProjectName,
    /// Size in bytes, as in [`DiskPlan`]. A volume that is smaller grows, also while a VM has it mounted. A
    /// copy of a larger volume stays larger.
    pub size_bytes: u64,
    /// The volume or kept disk, or the VM with the disk, that this one is a copy of. Its original is on this
    /// host. It is copied once, when this volume does not exist yet. Absent: a new volume is empty.
    ///
    /// The agent has a running guest write everything to its disks before they are copied. The VM keeps
    /// running and is paused for a moment. For programs, the copy is like the disk after a power failure. New
    /// volumes of one plan that are copies of different disks of one VM are from the same moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<VmId>,
    /// The content comes with [`Request::ImportVolume`](crate::Request::ImportVolume). Until then the volume
    /// does not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub import: bool,
    /// The volume was reported to exist. If it is missing, it is lost, and the agent does not create it
    /// again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exists: bool,
    /// It is created from this copy in a snapshot. The guest of the snapshot knows the disk by its serial
    /// number, so `id` has the same [`SERIAL_BITS`] as the id of the volume that was copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<SavedPlan>,
    /// The host mounts it for several VMs. This has an effect only on a new volume that is empty, or a copy
    /// of a shared one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// The copy of a named volume in a snapshot with memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedPlan {
    /// See `ForkPlan::snapshot`.
    pub snapshot: VmId,
    /// Index of the volume in the `VmPlan::mounts` of the parent.
    pub mount: usize,
}

/// A named volume that a guest mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MountPlan {
    /// The volume. `HostPlan::volumes` lists it. A VM mounts it once.
    pub volume: VolumeId,
    /// Absolute path in the guest, without `.` and `..`. A folder that does not exist is created. A new,
    /// empty volume gets content, owner and mode of the folder that the image has there.
    ///
    /// With `/` the writable layer over the image is on this volume instead of the VM's own disk, which is
    /// then not used. So another VM with the same image can continue with it.
    pub path: String,
    /// The guest cannot write to it. Not possible for `/`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The volume is a copy for this VM alone. Its disk is writable even if the mount is read-only, so that
    /// the guest can replay the journal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// The volume is shared, so the guest gets a file system instead of a disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// A folder or file of a share that a guest mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharePlan {
    /// Name of the share. The start fails unless the host offers it to the VM's project.
    pub share: String,
    /// With a user, `share` is the id of an [offer](crate::offer). The start fails unless this user has made
    /// it, for the VM's project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<u32>,
    /// Relative path in the share; empty for all of it.
    pub subpath: String,
    /// Absolute path in the guest.
    pub path: String,
    /// The guest cannot write to it.
    pub read_only: bool,
}
