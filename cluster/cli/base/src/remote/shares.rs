//! Decides whether a VM can share a path of this computer.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use blixard_agent_api::offer::SOCKET;
use blixard_api::client::{DEFAULT_HOST, Host};
use blixard_api::endpoint;
use blixard_api::placement::{OnNodeLoss, Placement};
use blixard_api::share::{Offered, ShareList, ShareMount, ShareView};
use blixard_manifest::local::host_paths::{self, LOGS};
use blixard_workflow::error::unless;
use nix::unistd::geteuid;

use super::context::Context;
use crate::error::{CliError, code};

/// The id of an offer that the agent has not got yet.
const NOT_OFFERED: &str = "new-folder";

/// What the cluster can share with the VMs of a project.
#[derive(Debug, Clone, Default)]
pub struct Sharing {
    list: ShareList,
    /// The node that responded runs on this computer.
    is_local: bool,
    /// The labels of that node, if the caller may read them.
    labels: Option<BTreeMap<String, String>>,
}

/// Whether a VM runs on this computer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    Here,
    /// It can, and is meant to continue on another host if this one fails. A share would prevent that.
    Movable,
    /// It does not, for this reason.
    Away(String),
}

impl Sharing {
    /// Asks the node.
    pub async fn ask(context: &Context) -> Result<Self, CliError> {
        let (client, project) = (&context.client, &context.project);
        let list = unless(403, client.call(endpoint::ListShares.at([project])).await)?.unwrap_or_default();
        let mut sharing = Self { list, is_local: agent_socket(context).is_some(), labels: None };
        if sharing.is_local && !sharing.list.node.is_empty() {
            let node = unless(403, client.call(endpoint::GetNode.at([&sharing.list.node])).await)?;
            sharing.labels = node.map(|node| node.labels);
        }
        Ok(sharing)
    }

    /// The name of the node that has responded.
    pub fn node(&self) -> &str {
        &self.list.node
    }

    /// Whether some node can have shared volumes.
    pub fn has_virtiofsd(&self) -> bool {
        self.list.has_virtiofsd
    }

    /// Where a VM with this placement runs. `chosen` is what its user wants at the loss of a node, and
    /// `nodes` are those that have it or its volumes already.
    pub fn reach<'a>(
        &self,
        placement: &Placement,
        chosen: Option<OnNodeLoss>,
        mut nodes: impl Iterator<Item = &'a String>,
    ) -> Reach {
        let own = self.list.node.as_str();
        let holds = |labels: &BTreeMap<String, String>| {
            let label =
                |key: &str| if key == "node" { Some(own) } else { labels.get(key).map(String::as_str) };
            placement.constraints.iter().all(|constraint| constraint.holds(label(&constraint.key)))
        };
        if !self.is_local {
            Reach::Away("this command does not use the socket of a node on this computer".into())
        } else if own.is_empty() {
            Reach::Away("you lack the right share:list".into())
        } else if let Some(other) = nodes.find(|node| *node != own) {
            Reach::Away(format!("the VM or its volume is on node {other}"))
        } else if !self.labels.as_ref().is_none_or(holds) {
            Reach::Away(format!("the constraints of the VM exclude node {own}"))
        } else if chosen == Some(OnNodeLoss::Restart) {
            Reach::Movable
        } else {
            Reach::Here
        }
    }

    /// The mount that shows `from` at `to` in a guest, if it can be shared. `from` need not exist. An offer
    /// still has to be [made](super::offers).
    pub fn locate(&self, reach: &Reach, from: &Path, to: &str, read_only: bool) -> Option<ShareMount> {
        let from = resolve(from)?;
        let node = Some(self.list.node.clone());
        let mount = ShareMount { path: to.to_owned(), read_only, node, ..ShareMount::default() };
        if let Some(share) = self.declared(&from).filter(|share| read_only || !share.read_only) {
            let subpath = from.strip_prefix(&share.path).ok()?.to_str()?.to_owned();
            return Some(ShareMount { share: share.name.clone(), subpath, ..mount });
        }
        // The agent refuses a name that is not UTF-8, because it does not find it.
        let offer = Offered { uid: geteuid().as_raw(), from: from.to_string_lossy().into_owned() };
        let is_here = *reach == Reach::Here || (*reach == Reach::Movable && !read_only);
        is_here.then(|| ShareMount { share: NOT_OFFERED.into(), offer: Some(offer), ..mount })
    }

    /// The innermost share of this computer that contains a path.
    fn declared(&self, path: &Path) -> Option<&ShareView> {
        let is_here = |share: &&ShareView| self.is_local && share.node == self.list.node;
        let around = self.list.items.iter().filter(is_here).filter(|share| path.starts_with(&share.path));
        around.max_by_key(|share| share.path.len())
    }
}

impl Reach {
    /// Why a path is not shared.
    pub fn cause(&self) -> &str {
        match self {
            Self::Away(cause) => cause,
            Self::Movable => "the VM is to restart on another host if this one fails",
            Self::Here => "its path cannot be resolved",
        }
    }

    /// The refusal of a writable path that cannot be shared. `from` is the path as the user has written it.
    pub fn refusal(&self, from: &str, to: &str) -> CliError {
        CliError::Vm {
            message: format!("nothing was changed: {from} cannot be shared, because {}", self.cause()),
            suggestion: format!(
                "choose a read-only copy: {from}:{to}:ro; a copy whose changes stay in the cluster: \
                 {from}:{to}:copy; a volume: NAME:{to}; or a share of the host (blixard share ls), with \
                 --share NAME:{to} or with this command on that host"
            ),
            code: code::CONFLICT,
        }
    }
}

/// Refuses a path of the system. A VM may have the logs only if they are `current` enough for it.
pub fn check_path(path: &Path, are_logs_current: bool) -> Result<(), CliError> {
    host_paths::refusal(path).filter(|why| !(are_logs_current && *why == LOGS)).map_or(Ok(()), |why| {
        Err(CliError::Usage {
            message: format!("a VM cannot have {}: {why}", path.display()),
            suggestion: "leave out this mount, or run this program on the host".into(),
        })
    })
}

/// The socket at which the agent takes offers, if the node of this context runs on this computer. A socket
/// that is forwarded from another one has no such neighbour.
pub fn agent_socket(context: &Context) -> Option<PathBuf> {
    let Host::Unix(node) = context.client.host() else { return None };
    let usual = Path::new(DEFAULT_HOST.trim_prefix("unix://"));
    // An agent that is down must not turn shared folders into copies.
    if resolve(node) == resolve(usual) {
        return Some(usual.with_file_name(SOCKET));
    }
    Some(node.with_file_name(SOCKET)).filter(|socket| socket.exists())
}

/// A path as users type it in a command.
pub fn shell_word(path: &str) -> String {
    let is_plain = path.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    if is_plain { path.to_owned() } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

/// The absolute path without links, also if its end does not exist.
fn resolve(path: &Path) -> Option<PathBuf> {
    let mut resolved = PathBuf::new();
    for part in std::path::absolute(path).ok()?.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    Some(resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_shared_only_with_a_vm_that_runs_on_this_computer() {
        let list = ShareList { node: "one".into(), ..ShareList::default() };
        let local = Sharing { list, is_local: true, labels: Some([("disk".into(), "ssd".into())].into()) };
        let shared = |sharing: &Sharing, placement: &Placement, node: &str| {
            let reach = sharing.reach(placement, None, [node.to_owned()].iter());
            [false, true]
                .map(|read_only| sharing.locate(&reach, "/srv/a".as_ref(), "/a", read_only).is_some())
        };
        let free = Placement::default();
        let only = |text: &str| Placement { constraints: vec![text.parse().unwrap()], ..free.clone() };
        assert_eq!(shared(&local, &free, "one"), [true, true]);
        assert_eq!(shared(&local, &only("disk=ssd"), "one"), [true, true]);
        assert_eq!(shared(&local, &only("node=two"), "one"), [false, false]);
        assert_eq!(shared(&local, &free, "two"), [false, false]);
        let movable = local.reach(&free, Some(OnNodeLoss::Restart), std::iter::empty());
        assert!(local.locate(&movable, "/srv/a".as_ref(), "/a", true).is_none());
        assert!(local.locate(&movable, "/srv/a".as_ref(), "/a", false).is_some());
        assert_eq!(shared(&Sharing { is_local: false, ..local }, &free, "one"), [false, false]);
    }

    #[test]
    fn only_a_share_or_brief_work_gets_the_logs() {
        let accepts = |path: &str, are_current| check_path(path.as_ref(), are_current).is_ok();
        assert!(accepts("/var/log/syslog", true));
        assert!(!accepts("/var/log/syslog", false) && !accepts("/proc", true));
    }
}
