//! Whether the VMs of an application may be on different nodes. Nothing about that is stored, so an
//! application spreads as soon as the mesh works, without a change of its VMs.

use blixard_api::ProjectStr;
use blixard_api::application::{APP_LABEL, JOB_APP_LABEL};
use blixard_api::application_spec::SERVICE;
use blixard_api::placement::Strategy;
use blixard_api::vm::VmSpec;

use crate::scheduler::Member;
use crate::{NO_NETWORK, NodeId, State};

/// What the labels of a VM mean for its placement.
pub(crate) fn member(spec: &VmSpec) -> Member<'_> {
    let label = |key: &str| spec.labels.get(key).map(String::as_str);
    let application = label(APP_LABEL).or_else(|| label(JOB_APP_LABEL));
    Member {
        needs_mesh: application.is_some() && spec.network.as_deref() != Some(NO_NETWORK),
        replica_of: application.zip(label(SERVICE)).filter(|_| spec.placement.strategy != Strategy::Pack),
    }
}

impl State {
    /// Whether a VM on any node of the mesh would reach this application. It would not if all its VMs and
    /// data are outside the mesh.
    pub fn spreads(&self, project: &ProjectStr, application: &str) -> bool {
        if !self.view.has_mesh() {
            return false;
        }
        if self.nodes().all(|node| self.is_in_mesh(node.id)) {
            return true;
        }
        let homes = self.homes(project, application);
        homes.is_empty() || homes.iter().any(|node| self.is_in_mesh(*node))
    }

    /// The nodes with its VMs, volumes and shares.
    fn homes(&self, project: &ProjectStr, application: &str) -> Vec<NodeId> {
        let is_own = |label: Option<&String>| label.is_some_and(|name| name == application);
        let vms =
            self.vms_of(project, None).filter(|vm| vm.has_node() && is_own(vm.spec.labels.get(APP_LABEL)));
        let local = self.volumes_of(project, None).filter(|it| it.storage.is_none());
        let volumes = local.filter(|it| is_own(it.labels.get(APP_LABEL)));
        let mut homes: Vec<NodeId> = vms.map(|vm| vm.node).chain(volumes.filter_map(|it| it.node)).collect();
        let record = self.rollout(project, application);
        for service in record.into_iter().flat_map(|record| &record.order.application.services) {
            let Ok(needs) = self.locate_mounts(project, &service.attachments, 0, None) else { continue };
            homes.extend(needs.node.or(needs.serving.first().copied().filter(|_| needs.serving.len() == 1)));
        }
        homes
    }
}
