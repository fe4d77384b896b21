//! What an import holds back until the operator finishes it. The old cluster may still run, as in a trial,
//! so no VM starts by itself, and no host takes a pool address.

use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::vm::Desired;

use super::Import;
use crate::recovery::RecoveryRefusal;
use crate::{State, VmRecord};

impl State {
    /// Whether the VMs and pool addresses of an import wait for its finish.
    pub fn holds_import(&self) -> bool {
        self.import().is_some_and(|import| import.choices.holds)
    }

    /// The VMs that ran in the imported state, and that the finish starts.
    pub fn waiting_for_finish(&self) -> impl Iterator<Item = &Arc<VmRecord>> {
        let ids = self.import().into_iter().flat_map(|import| &import.waiting);
        ids.filter_map(|id| self.vm(*id)).filter(|vm| vm.start == 0 && vm.desired != Desired::Gone)
    }

    /// A user has decided whether this VM runs.
    pub(crate) fn end_wait_for_finish(&mut self, id: VmId) {
        if let Some(known) = self.import().filter(|import| import.waiting.contains(&id)) {
            let mut import = Import::clone(known);
            import.waiting.remove(&id);
            self.edit_state_backup(|record| record.import = Some(Arc::new(import)));
        }
    }

    /// Starts the VMs that have waited. Returns a line for each that stays stopped.
    pub(crate) fn start_waiting(&mut self) -> Vec<String> {
        let vms: Vec<_> = self.waiting_for_finish().cloned().collect();
        let refused = |vm: Arc<VmRecord>| {
            let refusal = self.start_vm(vm.id, None).err()?;
            Some(format!("vm {}/{}: it cannot start: {refusal}", vm.project, vm.name))
        };
        vms.into_iter().filter_map(refused).collect()
    }

    /// For the proposer of a finish without `accept_vms`.
    ///
    /// # Errors
    /// A VM that waits for the finish could not start.
    pub fn check_waiting_start(&self) -> Result<(), RecoveryRefusal> {
        if self.waiting_for_finish().next().is_none() {
            return Ok(());
        }
        let refused = self.clone().start_waiting();
        let Some(first) = refused.first() else { return Ok(()) };
        let first = format!("{first}; make room, stop it, or add --accept-vms");
        Err(RecoveryRefusal::Undecided { first, count: refused.len() })
    }
}
