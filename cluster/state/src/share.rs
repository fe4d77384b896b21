//! Which nodes can serve the shares and shared volumes of a VM.

use blixard_agent_api::HostReport;
use blixard_agent_api::plan::SharePlan;
use blixard_api::ProjectStr;
use blixard_api::attachments::Attachments;
use blixard_api::share::{Offered, ShareMount};
use serde::{Deserialize, Serialize};

use crate::{Command, NodeChange, NodeId, NodeRecord, Refusal, State, VolumeRefusal};

/// Why something cannot be shared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ShareRefusal {
    /// The node with this name lacks the program, or all possible nodes do.
    #[error("shares and shared volumes need blixard-fs, and {} it", lacks(.0.as_deref()))]
    NoVirtiofsd(Option<String>),
    /// No possible node offers this share to the project.
    #[error("no node on which the VM can run offers the share {0:?} to this project")]
    Unknown(String),
    /// The VM cannot run on the host of a user's folder.
    #[error("the folder {path:?} is on node {node}, where the VM cannot run")]
    Elsewhere {
        /// The path on the host.
        path: String,
        /// The name of its node.
        node: String,
    },
    /// The VM wants to write to this share.
    #[error("the share {0:?} is read-only")]
    ReadOnly(String),
    /// This shared volume would be the writable layer of a VM.
    #[error("the volume {0:?} is shared, so it cannot be at /")]
    Root(String),
    /// This volume would be shared although a guest or a user has written its blocks.
    #[error("{0:?} cannot be shared, because its content does not come from a shared volume")]
    Foreign(String),
    /// The memory of this VM refers to files that its file daemon has open.
    #[error("the VM {0:?} has shares or shared volumes, so its memory cannot be forked, saved or restored")]
    Memory(String),
}

fn lacks(node: Option<&str>) -> String {
    node.map_or_else(|| "no possible node has".into(), |name| format!("node {name} does not have"))
}

impl From<ShareRefusal> for Refusal {
    fn from(refusal: ShareRefusal) -> Self {
        VolumeRefusal::Sharing(refusal).into()
    }
}

impl State {
    pub(crate) fn is_shared(&self, project: &ProjectStr, volume: &str) -> bool {
        self.volume_named(project, volume).is_some_and(|volume| volume.shared)
    }

    /// Whether a VM with these attachments has shares or shared volumes.
    pub fn needs_virtiofsd(&self, project: &ProjectStr, attachments: &Attachments) -> bool {
        !attachments.shares.is_empty()
            || attachments.mounts.iter().any(|it| self.is_shared(project, &it.volume))
    }

    /// The nodes that can serve what a VM mounts; none if it needs no virtiofsd. `only` limits the choice.
    pub(crate) fn nodes_to_serve(
        &self,
        project: &ProjectStr,
        attachments: &Attachments,
        only: Option<NodeId>,
    ) -> Result<Vec<NodeId>, ShareRefusal> {
        if !self.needs_virtiofsd(project, attachments) {
            return Ok(Vec::new());
        }
        match attachments.mounts.iter().find(|it| it.path == "/" && self.is_shared(project, &it.volume)) {
            Some(root) => Err(ShareRefusal::Root(root.volume.clone())),
            None => self.nodes_with(project, &attachments.shares, only),
        }
    }

    /// The nodes that have virtiofsd and these shares. There is at least one.
    pub(crate) fn nodes_with(
        &self,
        project: &ProjectStr,
        shares: &[ShareMount],
        only: Option<NodeId>,
    ) -> Result<Vec<NodeId>, ShareRefusal> {
        let mut nodes: Vec<_> = self.nodes().filter(|node| only.is_none_or(|id| id == node.id)).collect();
        for mount in shares {
            // Only its agent knows what users have offered.
            let is_read_only = |node: &NodeRecord| match mount.offer {
                Some(_) => Some(false),
                None => Some(node.offer.sharing.find(&mount.share, project)?.read_only),
            };
            nodes.retain(|node| {
                is_read_only(node).is_some() && mount.node.as_ref().is_none_or(|it| *it == node.name)
            });
            if nodes.is_empty() {
                return Err(match (mount.offered_path(), mount.node.clone()) {
                    (Some(path), Some(node)) => ShareRefusal::Elsewhere { path, node },
                    _ => ShareRefusal::Unknown(mount.share.clone()),
                });
            }
            nodes.retain(|node| mount.read_only || is_read_only(node) == Some(false));
            if nodes.is_empty() {
                return Err(ShareRefusal::ReadOnly(mount.share.clone()));
            }
        }
        let able: Vec<_> =
            nodes.iter().filter(|node| node.offer.sharing.has_virtiofsd).map(|node| node.id).collect();
        if able.is_empty() {
            let single = nodes.first().filter(|_| nodes.len() == 1);
            return Err(ShareRefusal::NoVirtiofsd(single.map(|node| node.name.clone())));
        }
        Ok(able)
    }

    /// The command that records what a host can share, if that has changed.
    pub fn sharing_news(&self, node: NodeId, report: &HostReport) -> Option<Command> {
        let is_news = self.node(node)?.offer.sharing != report.sharing;
        is_news.then(|| Command::Node { node, change: NodeChange::Sharing(report.sharing.clone()) })
    }
}

/// The shares of a VM in its plan.
pub(crate) fn planned(attachments: &Attachments) -> Vec<SharePlan> {
    let plan = |ShareMount { share, subpath, path, read_only, node: _, offer }| SharePlan {
        share,
        user: offer.map(|offer| offer.uid),
        subpath,
        path,
        read_only,
    };
    attachments.shares.iter().cloned().map(plan).collect()
}

/// The reverse of [`planned`], for a restored cluster. `node` is the name of the host that has the plan.
pub(crate) fn adopt(attachments: &mut Attachments, plans: &[SharePlan], node: Option<&str>) {
    let mount = |SharePlan { share, user, subpath, path, read_only }| ShareMount {
        share,
        subpath,
        path,
        read_only,
        node: user.and(node).map(str::to_owned),
        offer: user.map(|uid| Offered { uid, from: String::new() }),
    };
    if planned(attachments) != plans {
        attachments.shares = plans.iter().cloned().map(mount).collect();
    }
}

#[cfg(test)]
#[path = "share_test.rs"]
mod tests;
