//! Shares: lists them, and checks how a request uses them.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::held;
use blixard_api::attachments::Attachments;
use blixard_api::share::{INSTALL_VIRTIOFSD, ShareList, ShareView};
use blixard_api::{Detail, ProjectStr, check_name, endpoint};
use blixard_vmm_api::config::FILE_SYSTEMS_MAX;
use blixard_vmm_api::share::is_subpath;

use super::error::detail;
use super::options::Freshness;
use super::{Call, Failure, Operation, Replied, Reply};
use crate::state::{NodeRecord, ShareRefusal, State};

/// Longest path of an offer, in bytes.
const FROM_MAX: usize = 1024;

impl Operation for endpoint::ListShares {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<ShareList> {
        cx.api.at_least(freshness).await?;
        let boot_id = held::boot_id().unwrap_or_default();
        let state = cx.api.consensus.replica().state();
        let list = ShareList {
            items: state.nodes().flat_map(|node| views(&state, node, &cx.project)).collect(),
            has_virtiofsd: state.nodes().any(|node| node.offer.sharing.has_virtiofsd),
            node: cx.api.node_name.clone(),
            boot_id,
        };
        Ok(Reply::at(state.revision(), list))
    }
}

fn views(state: &State, node: &NodeRecord, project: &ProjectStr) -> Vec<ShareView> {
    let mut users: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for vm in state.vms_on(node.id).filter(|vm| vm.project == project) {
        let mounts = vm.attachments.shares.iter().chain(&vm.config().attachments.shares);
        for mount in mounts.filter(|mount| mount.offer.is_none()) {
            users.entry(&mount.share).or_default().insert(vm.name.clone());
        }
    }
    let shares = node.offer.sharing.shares.iter().filter(|share| share.admits(project));
    shares
        .map(|share| ShareView {
            name: share.name.clone(),
            node: node.name.clone(),
            path: share.path.clone(),
            uid: share.uid,
            read_only: share.read_only,
            used_by: users.remove(share.name.as_str()).into_iter().flatten().collect(),
        })
        .collect()
}

/// Checks names, subpaths and the number of the shares of a VM.
pub(super) fn check(attachments: &Attachments, found: &mut Vec<Detail>) {
    let mut wrong = |code: &str, text: String| found.push(detail("attachments.shares", code, text));
    let names: BTreeSet<&str> = attachments.shares.iter().map(|mount| mount.share.as_str()).collect();
    if !names.is_empty() && names.len() + attachments.disks().len() > FILE_SYSTEMS_MAX {
        wrong("out_of_range", format!("at most {FILE_SYSTEMS_MAX} shares and volumes together are allowed"));
    }
    if let Some((name, form)) = names.iter().find_map(|name| Some((name, check_name(name, false).err()?))) {
        wrong("bad_format", format!("the name of the share {name:?} {form}"));
    }
    for (mount, offer) in attachments.shares.iter().filter_map(|it| Some((it, it.offer.as_ref()?))) {
        if mount.node.is_none() {
            wrong("required", format!("the offer at {:?} needs its node", mount.path));
        }
        if offer.from.len() > FROM_MAX || offer.from.contains(char::is_control) {
            let text =
                format!("the path of an offer has at most {FROM_MAX} bytes, and no control characters");
            wrong("bad_format", text);
        }
    }
    if let Some(mount) = attachments.shares.iter().find(|mount| !is_subpath(&mount.subpath)) {
        wrong("bad_format", format!("{:?} is not a relative path without . and ..", mount.subpath));
    }
}

impl From<ShareRefusal> for Failure {
    fn from(refusal: ShareRefusal) -> Self {
        let text = refusal.to_string();
        let next = match refusal {
            ShareRefusal::Unknown(_) => {
                let next = "blixard share ls lists the shares; to offer one, run on the host: sudo blixard share add PATH";
                return Self::not_found(text).suggest(next);
            }
            ShareRefusal::NoVirtiofsd(_) => INSTALL_VIRTIOFSD,
            ShareRefusal::Elsewhere { .. } => "add :copy to the folder, or run the command on the VM's host",
            ShareRefusal::ReadOnly(_) => "mount it with :ro",
            ShareRefusal::Root(_) => "mount it at another path",
            ShareRefusal::Foreign(_) => "copy the files in a VM that mounts both volumes",
            ShareRefusal::Memory(_) => "take snapshots without memory: blixard snapshot VM",
        };
        Self::conflict(text).suggest(next)
    }
}
