//! The disks of a VM or volume in a snapshot or backup, from which a guest reads single files.

use serde::{Deserialize, Serialize};

/// After the `@` of a name, this stands for the newest usable backup, unless a snapshot is called so.
pub const NEWEST_BACKUP: &str = "backup";

/// What a guest needs to show the files of a VM or volume as they were.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SavedFiles {
    /// When the data was saved, in milliseconds of Unix time.
    pub at_ms: u64,
    /// The image below the first disk, which then has only the changes to it. Absent for a plain volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The names for `:read`. The first disk has the root.
    pub disks: Vec<String>,
    /// What the VM has mounted over its root.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<SavedMount>,
    /// What is not known about the mounts, and volumes that have no place among them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// One mount of a saved VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SavedMount {
    /// Its absolute path in the VM.
    pub path: String,
    /// The position of its disk, from 0. Absent: it was not saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<usize>,
    /// Its path on that disk. Empty: all of it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subpath: String,
}
