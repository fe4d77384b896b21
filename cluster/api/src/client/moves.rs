//! Calls that move VMs and volumes to other nodes, and that pause and suspend VMs.

use super::request::to;
use super::{Client, ClientError};
use crate::moves::{Migrate, MoveOutline, MoveSubject, MoveView};
use crate::vm::VmView;
use crate::{Page, endpoint};

impl Client {
    /// Begins to move a VM or a volume. The cluster finishes the move.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it cannot move as requested, 507 if no target takes it.
    pub async fn migrate(
        &self,
        project: &str,
        (subject, name): (MoveSubject, &str),
        wanted: &Migrate,
    ) -> Result<MoveView, ClientError> {
        let request = match subject {
            MoveSubject::Volume => to(endpoint::MigrateVolume, [project, name]),
            _ => to(endpoint::MigrateVm, [project, name]),
        };
        self.mutate(request.for_real().json(wanted)?).await
    }

    /// Returns what [`migrate`](Self::migrate) would do with a VM.
    ///
    /// # Errors
    /// As [`migrate`](Self::migrate).
    pub async fn plan_migration(
        &self,
        project: &str,
        name: &str,
        wanted: &Migrate,
    ) -> Result<MoveOutline, ClientError> {
        self.mutate(to(endpoint::MigrateVm, [project, name]).dry_run().json(wanted)?).await
    }

    /// Lists the unfinished and the newest ended moves of a project, sorted by id.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 from an older node.
    pub async fn moves(&self, project: &str) -> Result<Page<MoveView>, ClientError> {
        self.list(to(endpoint::ListMoves, [project])).await
    }

    /// Returns the move with this id, or with an id that ends so.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn get_move(&self, project: &str, id: &str) -> Result<MoveView, ClientError> {
        self.ask(to(endpoint::GetMove, [project, id])).await
    }

    /// Ends a move, and leaves everything on its source.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 after the handover.
    pub async fn cancel_move(&self, project: &str, id: &str) -> Result<MoveView, ClientError> {
        self.mutate(to(endpoint::CancelMove, [project, id])).await
    }

    /// Stops the vCPUs of a VM. Returns before the VM is paused.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM does not run.
    pub async fn pause_vm(&self, project: &str, name: &str) -> Result<VmView, ClientError> {
        self.mutate(to(endpoint::PauseVm, [project, name])).await
    }

    /// Lets a paused VM continue. Returns before it runs.
    ///
    /// # Errors
    /// As [`resume_vm`](Self::resume_vm).
    pub async fn unpause_vm(&self, project: &str, name: &str) -> Result<VmView, ClientError> {
        self.mutate(to(endpoint::UnpauseVm, [project, name])).await
    }

    /// Saves the memory of a VM on its host, and frees it. Returns before the VM is suspended.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM does not run or cannot be suspended.
    pub async fn suspend_vm(&self, project: &str, name: &str) -> Result<VmView, ClientError> {
        self.mutate(to(endpoint::SuspendVm, [project, name])).await
    }

    /// Lets a suspended VM continue. Returns before it runs.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM has ended, 507 if its node has no room.
    pub async fn resume_vm(&self, project: &str, name: &str) -> Result<VmView, ClientError> {
        self.mutate(to(endpoint::ResumeVm, [project, name])).await
    }
}
