//! What a guest mounts besides whole volumes. Init stacks all mounts in the order of their paths. Inits of
//! version 0.1.0 ignore this.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Most mounts of one VM.
pub const PATHS_MAX: usize = 256;

/// The mounts of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stack {
    /// Mounts of volumes. A volume without any is mounted as its [`MountConfig`](super::MountConfig) says.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumePart>,
    /// Folders and files of the host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<SharePart>,
    /// Folders in memory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<Tmpfs>,
    /// Copies of a client's files on the VM's disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<DiskCopy>,
    /// Folders on the VM's disk that start with the image's content.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub anonymous: Vec<String>,
    /// The options of anonymous volumes, by their paths.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub anonymous_options: BTreeMap<String, AnonymousOptions>,
    /// Secrets with their own path, owner or mode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretFile>,
    /// Sockets at which init waits for clients of Docker's API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub docker_sockets: Vec<DockerSocket>,
    /// Size of `/dev/shm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// The workload can write only to its mounts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only_root: bool,
}

impl Stack {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A volume, or a folder or file in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumePart {
    /// The `path` of the volume's [`MountConfig`](super::MountConfig).
    pub of: String,
    /// Absolute path in the guest.
    pub path: String,
    /// The workload cannot write to it.
    pub read_only: bool,
    /// Relative path in the volume.
    pub subpath: Option<String>,
    /// A missing subpath becomes a folder.
    pub create_subpath: bool,
    /// It is not filled from the image.
    pub no_copy: bool,
    /// Identifies the files that a client delivers to the subpath.
    pub digest: Option<String>,
    /// Path in the guest from which it is filled once.
    pub fill_from: Option<String>,
}

/// A folder or file of a virtio-fs device. It is never filled from the image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharePart {
    /// Tag of the device.
    pub tag: String,
    /// Relative path in the device. A missing one becomes a folder.
    pub subpath: Option<String>,
    /// Absolute path in the guest.
    pub path: String,
    /// The workload cannot write to it.
    pub read_only: bool,
}

/// A folder in the guest's memory, which is empty at each start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Tmpfs {
    /// Absolute path in the guest.
    pub path: String,
    /// The workload cannot write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Largest size. Absent: half of the VM's memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Permissions. Absent: those of the image's folder, or else octal 1777.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
    /// Owner. Absent: root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// Group. Absent: root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    /// Further options: `exec`, `suid`, `dev`, `noatime`, `nodiratime`, `strictatime`, `nr_inodes=N`,
    /// `nr_blocks=N` and `size=N%`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

impl Tmpfs {
    /// Whether [`Self::options`] can have this one.
    pub fn is_option(option: &str) -> bool {
        let is_number = |text: &str| text.len() <= 10 && text.parse::<u32>().is_ok();
        match option.split_once('=') {
            None => ["exec", "suid", "dev", "noatime", "nodiratime", "strictatime"].contains(&option),
            Some(("nr_inodes" | "nr_blocks", count)) => {
                is_number(count.trim_suffix(['k', 'm', 'g', 'K', 'M', 'G']))
            }
            Some(("size", share)) => share.strip_suffix('%').is_some_and(is_number),
            Some(_) => false,
        }
    }
}

/// The copy of a client's folder or file on the VM's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiskCopy {
    /// Absolute path in the guest.
    pub path: String,
    /// The workload cannot write to it. Otherwise the removal of the VM keeps its disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Identifies the files. The workload waits until a client has delivered them. Absent: an empty folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// Owner, instead of that of the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// Group, instead of that of the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    /// Permissions of a file, instead of those of the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// How a VM mounts an anonymous volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AnonymousOptions {
    /// The workload cannot write to it.
    pub read_only: bool,
    /// It does not get what the image has at its path.
    pub no_copy: bool,
}

/// A socket in the guest at which Docker's API answers, for the VM's project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DockerSocket {
    /// Absolute path in the guest.
    pub path: String,
    /// Its clients can change nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// Where the file of a secret is, and who can read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SecretFile {
    /// See [`Secret::name`](super::secret::Secret::name).
    pub name: String,
    /// Absolute path. Absent: it is in the folder of the secrets.
    pub path: Option<String>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Permissions.
    pub mode: Option<u32>,
}

/// The name under which the VM's disk stores the folder for a path.
pub fn stored_name(path: &str) -> String {
    path.trim_matches('/').replace('%', "%25").replace('/', "%2F")
}
