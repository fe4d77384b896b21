//! Remembers which VMs meet a condition, so that the leader's periodic work does not read all VMs of a state
//! that has not changed.

use std::sync::Arc;

use blixard_api::VmId;

use crate::state::{State, VmRecord};

/// The VMs that met a condition at one revision.
#[derive(Debug, Default)]
pub(super) struct Selection {
    revision: Option<u64>,
    ids: Vec<VmId>,
}

impl Selection {
    /// The VMs that meet the condition, in order of id. All calls must have the same replica and the same
    /// condition, which may depend only on the state.
    pub fn of<'a>(
        &mut self,
        state: &'a State,
        condition: impl Fn(&VmRecord) -> bool,
    ) -> Vec<&'a Arc<VmRecord>> {
        if self.revision.replace(state.revision()) != Some(state.revision()) {
            self.ids = state.vms().filter(|vm| condition(vm)).map(|vm| vm.id).collect();
        }
        self.ids.iter().filter_map(|id| state.vm(*id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::state::testing::{Cluster, create, id};

    #[test]
    fn vms_are_examined_again_only_after_the_state_has_changed() {
        let (mut cluster, mut selection, examined) = (Cluster::new(16), Selection::default(), Cell::new(0));
        let mut select = |state: &State| {
            let condition = |vm: &VmRecord| {
                examined.set(examined.get() + 1);
                vm.name.starts_with("web")
            };
            let ids: Vec<VmId> = selection.of(state, condition).iter().map(|vm| vm.id).collect();
            (ids, examined.take())
        };
        cluster.run(create(1, "web1")).unwrap();
        cluster.run(create(2, "db")).unwrap();
        assert_eq!(select(&cluster.state), (vec![id(1)], 2));
        assert_eq!(select(&cluster.state), (vec![id(1)], 0));
        cluster.run(create(3, "web2")).unwrap();
        assert_eq!(select(&cluster.state), (vec![id(1), id(3)], 3));
    }
}
