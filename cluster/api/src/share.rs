//! Shares: folders of a host that its operator, or one of its users, offers to VMs.

use serde::{Deserialize, Serialize};

/// What to do if a host cannot serve shared files.
pub const INSTALL_VIRTIOFSD: &str = "install the current package of Blixard on the host; it has blixard-fs";

/// A folder or file of a share that the guest mounts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShareMount {
    /// Name of the share. With `offer`, the id that the host's agent has given to the folder.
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
    /// A user of `node` has offered the folder. Only that user or root, at the socket of that node, may mount
    /// it, and enter or change the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offer: Option<Offered>,
}

impl ShareMount {
    /// The path on the host, if it is that of an offer and known.
    pub fn offered_path(&self) -> Option<String> {
        let from = &self.offer.as_ref().filter(|offer| !offer.from.is_empty())?.from;
        Some(if self.subpath.is_empty() { from.clone() } else { format!("{from}/{}", self.subpath) })
    }
}

/// A folder or file that a user has offered on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Offered {
    /// The number of the user, with whose rights the host serves the files.
    pub uid: u32,
    /// The path that the client has offered. It is only shown; the host knows the folder by its id.
    pub from: String,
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
    /// Some node can serve shares and shared volumes.
    pub has_virtiofsd: bool,
    /// Name of the node that responds.
    pub node: String,
    /// Boot id of that node's host. A client with the same one runs on that host.
    pub boot_id: String,
}
