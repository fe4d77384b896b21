//! The declaration of a share. The command line writes it to a file, the agent reads and reports it, and the
//! cluster places VMs by it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The default folder of declarations. Each is a file `NAME.json`.
pub const FOLDER: &str = "/etc/blixard/shares";
/// Maximum number of shares of one host.
pub const SHARES_MAX: usize = 1000;
/// A guest cannot freeze a shared volume. Instead it creates a file whose name is this text and the capacity
/// in bytes. The host creates nothing, and holds all requests of the guest until the capacity has changed.
pub const AWAIT_GROWTH: &str = ".blixard-await-growth-";
/// Longest time that writers wait for a larger disk. The cluster does not reply if the disk cannot grow.
pub const HOLD_MAX: Duration = Duration::from_secs(10);
/// Longest path in a share, in bytes.
const SUBPATH_MAX: usize = 1024;

/// A folder of a host that its operator offers to VMs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// Name, unique on its host.
    pub name: String,
    /// Absolute path without links.
    pub path: String,
    /// The one user of the host whose files guests can change. With 0 there is none.
    pub uid: u32,
    /// The same for groups.
    pub gid: u32,
    /// The projects that may use it. `*` stands for all.
    pub projects: Vec<String>,
    /// No guest can write to it.
    pub read_only: bool,
}

impl Share {
    /// Whether VMs of this project may use it.
    pub fn admits(&self, project: &str) -> bool {
        self.projects.iter().any(|known| known == project || known == "*")
    }
}

/// What a host can share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharing {
    /// It has the program that serves shares and shared volumes.
    pub has_virtiofsd: bool,
    /// Its shares in order of name.
    pub shares: Vec<Share>,
}

impl Sharing {
    /// Whether there is nothing to report.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The share with this name, if VMs of this project may use it.
    pub fn find(&self, name: &str, project: &str) -> Option<&Share> {
        self.shares.iter().find(|share| share.name == name && share.admits(project))
    }
}

/// Whether this is empty, or a relative path without `.` and `..`.
pub fn is_subpath(path: &str) -> bool {
    let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(char::is_control);
    path.is_empty() || (path.len() <= SUBPATH_MAX && path.split('/').all(is_plain))
}
