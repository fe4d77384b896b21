//! The few VMs that the leader must look after. Its rounds read only these, however many others there are.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::VmId;

use crate::{NodeStatus, State, VmRecord};

/// Why a VM needs attention. It follows from the record of the VM alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attention {
    /// It has left its node.
    Released,
    /// It has ended or is unhealthy, and its policy restarts it.
    Restart,
    /// It is to continue on another node.
    Resumption,
    /// It has ended, and is removed after a delay.
    Removal,
    /// It has a time to live.
    Deadline,
}

impl Attention {
    const ALL: [Self; 5] = [Self::Released, Self::Restart, Self::Resumption, Self::Removal, Self::Deadline];

    fn is_needed_by(self, vm: &VmRecord) -> bool {
        match self {
            Self::Released => vm.is_released(),
            Self::Restart => (vm.restarts_by_itself() && vm.unlisted_since == 0) || vm.restarts_for_health(),
            Self::Resumption => vm.resumes_on().is_some(),
            Self::Removal => vm.ending().is_some(),
            Self::Deadline => vm.deadline.is_some(),
        }
    }
}

/// The VMs by the attention that they need.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Attended(BTreeSet<(Attention, VmId)>);

impl Attended {
    pub(super) fn note(&mut self, vm: &VmRecord) {
        self.forget(vm.id);
        self.0.extend(Attention::ALL.into_iter().filter(|it| it.is_needed_by(vm)).map(|it| (it, vm.id)));
    }

    pub(super) fn forget(&mut self, id: VmId) {
        for attention in Attention::ALL {
            self.0.remove(&(attention, id));
        }
    }

    pub(super) fn with(&self, attention: Attention) -> impl Iterator<Item = VmId> {
        let all = (attention, VmId::from_u128(0))..=(attention, VmId::from_u128(u128::MAX));
        self.0.range(all).map(|(_, id)| *id)
    }
}

impl State {
    /// The VMs for which [`Self::may_be_placed`] holds, in order of id.
    pub fn vms_to_place(&self) -> Vec<&Arc<VmRecord>> {
        let down = self.nodes().filter(|node| node.offer.status == NodeStatus::Down);
        let lost = down.flat_map(|node| self.vms_on(node.id)).filter(|vm| !vm.is_released());
        let candidates = self.vms_needing(Attention::Released).chain(lost);
        let mut vms: Vec<_> = candidates.filter(|vm| self.may_be_placed(vm)).collect();
        vms.sort_by_key(|vm| vm.id);
        vms
    }
}
