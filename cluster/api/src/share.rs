//! Shares: folders of a host that its operator offers to VMs.

use serde::{Deserialize, Serialize};

/// What to do if a host has no virtiofsd.
pub const INSTALL_VIRTIOFSD: &str =
    "install virtiofsd 1.10 or later on the host: sudo apt install virtiofsd, or sudo dnf install virtiofsd";

/// A folder or file of a share that the guest mounts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShareMount {
    /// Name of the share.
    pub share: String,
    /// Relative path in the share, without `.` and `..`. A missing folder is created. Absent: all of it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subpath: String,
    /// Absolute path in the guest.
    pub path: String,
    /// The guest cannot write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Name of the node whose share is meant. Absent: any node that offers a share with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A share of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShareView {
    /// Name, unique on its node.
    pub name: String,
    /// Name of its node.
    pub node: String,
    /// Absolute path of the folder on the host.
    pub path: String,
    /// The user of the host whose files guests can change. With 0 there is none.
    pub uid: u32,
    /// No guest can write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// VMs of the project that mount it, also those that do not run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub used_by: Vec<String>,
}

/// The shares that a project may use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShareList {
    /// The shares, grouped by node.
    pub items: Vec<ShareView>,
    /// Some node has virtiofsd, which shares and shared volumes need.
    pub has_virtiofsd: bool,
    /// Name of the node that responds.
    pub node: String,
    /// Boot id of that node's host. A client with the same one runs on that host.
    pub boot_id: String,
}
