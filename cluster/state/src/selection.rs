//! Follows the VMs of a node that meet a condition, at a cost that depends only on the changes. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::VmId;

use crate::{NodeId, RecordKey, State, VmRecord};

/// Whether a [`Selection`] must be told of changes of this record.
pub fn concerns(record: &RecordKey) -> bool {
    matches!(record, RecordKey::Vm(_))
}

/// The VMs of a node that meet a condition. The condition must depend only on the record of the VM.
#[derive(Debug)]
pub struct Selection {
    node: NodeId,
    condition: fn(&VmRecord) -> bool,
    ids: BTreeSet<VmId>,
}

impl Selection {
    /// An empty selection.
    pub fn new(node: NodeId, condition: fn(&VmRecord) -> bool) -> Self {
        Self { node, condition, ids: BTreeSet::new() }
    }

    /// Returns the VMs in order of id. `changed` has the records that have changed since the last call, or is
    /// `None` if any may have.
    pub fn update<'a>(
        &mut self,
        state: &'a State,
        changed: Option<&BTreeSet<RecordKey>>,
    ) -> Vec<&'a Arc<VmRecord>> {
        self.ids.extend(due(state, self.node, changed));
        let known = self.ids.iter().filter_map(|id| state.vm(*id));
        let vms: Vec<_> = known.filter(|vm| vm.node == self.node && (self.condition)(vm)).collect();
        self.ids = vms.iter().map(|vm| vm.id).collect();
        vms
    }
}

/// The VMs among the changed records, or with `None` all VMs of the node.
pub(crate) fn due(state: &State, node: NodeId, changed: Option<&BTreeSet<RecordKey>>) -> Vec<VmId> {
    let id = |key: &RecordKey| if let RecordKey::Vm(id) = key { Some(*id) } else { None };
    match changed {
        Some(changed) => changed.iter().filter_map(id).collect(),
        None => state.vms_on(node).map(|vm| vm.id).collect(),
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::vm::Desired;

    use super::*;
    use crate::Command;
    use crate::testing::{Cluster, create, id};

    #[test]
    fn a_vm_is_selected_while_it_meets_the_condition() {
        let (mut cluster, mut selection) =
            (Cluster::new(24), Selection::new(NodeId(1), |vm| vm.desired == Desired::Running));
        cluster.vm(create(1, "a"));
        assert_eq!(selection.update(&cluster.state, None).len(), 1);
        let mut after = |command: Command| {
            cluster.state.take_changed();
            cluster.run(command).unwrap();
            let changed = cluster.state.take_changed();
            Vec::from_iter(selection.update(&cluster.state, Some(&changed)).iter().map(|vm| vm.id))
        };
        assert_eq!(after(create(2, "b")), [id(1), id(2)]);
        assert_eq!(after(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }), [id(2)]);
    }
}
