//! Records that a VM has data on its own disk.

use blixard_api::VmId;

use crate::operations::{Api, Failure};
use crate::state::{Command, VmChange};

impl Api {
    /// Records that the agent has given a disk to a VM. Reports show only the disks of VMs that have run.
    pub(in crate::operations) async fn note_given_disk(&self, id: VmId) -> Result<(), Failure> {
        let epoch = {
            let state = self.consensus.replica().state();
            // A failover must not bring back the former disk.
            let is_copied = state.standby_of(id).is_some();
            state.vm(id).filter(|vm| !vm.has_volume || vm.ran_with.is_some() || is_copied).map(|vm| vm.epoch)
        };
        if let Some(epoch) = epoch {
            self.propose(None, Command::Vm { id, epoch, change: VmChange::GivenDisk }).await?;
        }
        Ok(())
    }
}
