//! Named volumes, which users create, and kept volumes, which stay on a node after their VM has left it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::tolerant::open_enum;
use crate::{DEFAULT_PROJECT, ProjectName, VmId, VolumeId};

/// A kept volume. Its node keeps it in case a user needs the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeView {
    /// Id of the volume.
    pub id: VmId,
    /// Name of its node.
    pub node: String,
    /// Id of the VM that it belonged to.
    pub vm: VmId,
    /// Name of that VM.
    pub vm_name: String,
    /// Project of that VM. Absent if its host has no record of it.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Size in bytes.
    pub size_bytes: u64,
    /// When it lost its VM, in milliseconds of Unix time.
    pub kept_at_ms: u64,
    /// Why it was kept.
    pub reason: String,
    /// It was the named volume `vm_name` with the id `vm`, or its host has no record of what it was.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub named: bool,
    /// It stays until it is removed. False only on a host that has yet to be upgraded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays: bool,
    /// It was a shared volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// A standby copy has taken its place after the loss of its host. It may have writes that the copy
    /// lacked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub diverged: bool,
}

/// A list of kept volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeList {
    /// The volumes, grouped by node.
    pub items: Vec<VolumeView>,
    /// Names of nodes that did not reply in time. Their volumes are missing from the list.
    #[serde(default)]
    pub unanswered: Vec<String>,
}

/// Body of a request that attaches a kept volume to a VM. The VM must be stopped and on the same node. The
/// volume that it had becomes a kept volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AttachVolume {
    /// Name or id of the VM.
    pub vm: String,
    /// Its project.
    #[serde(default = "default_project")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, default = default_project))]
    pub project: ProjectName,
}

/// Body of a request that makes a kept volume a named volume again, with its data and its former id. It must
/// have been a named volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AdoptVolume {
    /// The project that gets the volume.
    #[serde(default = "default_project")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, default = default_project))]
    pub project: ProjectName,
    /// Its name. Absent: the one that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Body of a request that attaches a kept disk to a stopped VM of the same project and node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AttachDisk {
    /// Name or id of the VM.
    pub vm: String,
}

/// Body of a request that makes a kept disk a named volume of its project again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AdoptDisk {
    /// Its name. Absent: the one that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

fn default_project() -> ProjectName {
    DEFAULT_PROJECT.to_owned()
}

/// A named volume. It belongs to no VM, and one VM at a time writes to it unless it is shared. Snapshots and
/// clones are named volumes too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamedVolume {
    /// Identity.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::VmId))]
    pub id: VolumeId,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Name, unique in the project. That of a snapshot is `SOURCE@NAME`.
    pub name: String,
    /// Size in MiB.
    pub size_mib: u64,
    /// Name of its storage. Absent: it is on the disk of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// It is being moved to another storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<crate::storage::Moving>,
    /// The most that the loss of its host may cost, in milliseconds of writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_ms: Option<u64>,
    /// Its standby copy, if it or one of its VMs has `standby_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Box<crate::standby::StandbyView>>,
    /// Name of its node. Absent until it is used for the first time. On a storage, the node can change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Counts its changes by users, from 1.
    pub generation: u64,
    /// When it was created, in milliseconds of Unix time. For a complete copy: when its data was copied.
    pub created_at_ms: u64,
    /// Labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Its node has reported that it exists.
    pub exists: bool,
    /// Why it does not exist, or does not have its size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// It is a snapshot: no VM can mount it, but it can be cloned or restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Several VMs of its node can write to it at the same time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// What it was copied from. That may be gone by now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<VolumeSource>,
    /// VMs that mount it, also those that do not run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub used_by: Vec<VolumeUser>,
    /// It was created without a size, and grows when it gets full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
    /// The instant of its newest usable backup, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backed_up_at_ms: Option<u64>,
    /// When a host that has yet to be upgraded deletes the disk of a removed VM, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// What a volume is copied from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum VolumeSource {
    /// The disk of the VM with this name.
    Vm(String),
    /// The volume or snapshot with this name.
    Volume(String),
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(serde_json::Value),
}
open_enum!(VolumeSource);

impl VolumeSource {
    /// Its name.
    pub fn name(&self) -> &str {
        match self {
            Self::Vm(name) | Self::Volume(name) => name,
            Self::Unknown(_) => "",
        }
    }
}

/// A VM that mounts a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeUser {
    /// Name of the VM.
    pub vm: String,
    /// Absolute path in the guest.
    pub path: String,
    /// The guest cannot write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The VM runs, is suspended or is about to start, so no other VM can write to the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub active: bool,
}

/// Body of a request that creates a volume, a clone or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateVolume {
    /// Identity, chosen by the client. Repeating a request with the same id returns the volume that exists.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::VmId))]
    pub id: VolumeId,
    /// Name, or for a snapshot the part after `@`. Absent only for snapshots: they get the time as a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Size in MiB. Absent: the size of what is copied, or else the default disk size of the project, from
    /// which the volume grows when it gets full. A copy cannot be smaller than what it was copied from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_mib: Option<u64>,
    /// It grows when it gets full, also with `size_mib` or `import`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
    /// Name of its storage, or `local`. Absent: that of what is replaced or copied, or else the default of
    /// the project. A shared volume is always local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// Another host keeps a copy that lacks at most so many milliseconds of writes: 3,000 to 3,600,000, or 0
    /// for none. Absent: that of what is replaced, none for a copy, or else the default of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 3600000))]
    pub standby_ms: Option<u64>,
    /// Name of its node. Absent: the node of what is copied, or else the node of the first VM that uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Copy this. Absent: the volume is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<VolumeSource>,
    /// Create a snapshot of `copy_of`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Several VMs of one node can write to it at the same time. A copy is shared if its original is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// The content comes with a request `:import`. Until then no VM can use the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub import: bool,
    /// Take the place of the volume with this name, which no running VM may use. The old one becomes a kept
    /// volume. Its labels pass on, unless it has no node yet and the request has others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
}

impl CreateVolume {
    /// An empty volume with this name and the default size.
    pub fn new(id: VolumeId, name: impl Into<String>) -> Self {
        Self {
            id,
            name: Some(name.into()),
            size_mib: None,
            grows: false,
            storage: None,
            standby_ms: None,
            node: None,
            labels: BTreeMap::new(),
            copy_of: None,
            snapshot: false,
            shared: false,
            import: false,
            replace: false,
        }
    }

    /// A snapshot, with the time as its name if it has none.
    pub fn snapshot(id: VolumeId, of: VolumeSource, name: Option<String>) -> Self {
        Self { name, copy_of: Some(of), snapshot: true, ..Self::new(id, "") }
    }
}

/// The form in which a disk is exported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DiskFormat {
    /// All its bytes.
    #[default]
    Raw,
    /// The blocks that are not zero, and their digest.
    Sparse,
    /// Like `Sparse`, without the blocks.
    Digest,
}

impl DiskFormat {
    /// All formats.
    pub const ALL: [Self; 3] = [Self::Raw, Self::Sparse, Self::Digest];

    /// Its name in a query.
    pub fn word(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Sparse => "sparse",
            Self::Digest => "digest",
        }
    }
}

/// Default size of a volume in MiB: that of a VM's disk.
pub const VOLUME_MIB: u64 = 1 << 10;
/// Longest name of a volume.
const NAME_MAX: usize = 128;

/// Checks the name of a volume, as in Docker: letters, digits, `_`, `.` and `-`, and a letter or digit at the
/// beginning.
///
/// # Errors
/// What a valid name looks like.
pub fn check_volume_name(name: &str) -> Result<(), String> {
    let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let begins = name.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric());
    if begins && name.len() <= NAME_MAX && name.bytes().all(is_good) {
        return Ok(());
    }
    Err(format!(
        "must be 1 to {NAME_MAX} letters, digits, hyphens, dots and underscores, and begin with a letter or digit"
    ))
}

/// Body of a request that grows a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GrowVolume {
    /// New size in MiB, at least the present one.
    pub size_mib: u64,
}

/// Body of a request that puts a copy of a snapshot in the place of a VM's disk. The VM must be stopped and
/// on the same node. Its previous disk becomes a kept volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreSnapshot {
    /// Name or id of the VM.
    pub vm: String,
    /// Required for a compose service that has folders or anonymous volumes, because they are not restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_only: bool,
}

#[cfg(test)]
mod tests {
    use super::check_volume_name;

    #[test]
    fn volume_names_follow_docker_and_cannot_be_paths_or_snapshots() {
        for good in ["data", "pg_data", "App.db-1", "0"] {
            assert_eq!(check_volume_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".", "..", "-a", "_a", "a/b", "a:b", "a@b", "a b", "ä", &"a".repeat(129)] {
            assert!(check_volume_name(bad).is_err(), "{bad}");
        }
    }
}
