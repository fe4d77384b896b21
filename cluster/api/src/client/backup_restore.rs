//! Calls about restores of backups.

use super::request::to;
use super::{Client, ClientError};
use crate::backup_restore::{BackupRestoreView, RestoreBackup};
use crate::{Page, endpoint};

impl Client {
    /// Begins a restore, which the cluster finishes.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if a name is taken or the backup cannot be read, 507.
    pub async fn restore_backup(
        &self,
        project: &str,
        restore: &RestoreBackup,
    ) -> Result<BackupRestoreView, ClientError> {
        self.mutate(to(endpoint::CreateBackupRestore, [project]).json(restore)?.slow()?).await
    }

    /// Lists the restores of a project, sorted by id.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_backup_restores(&self, project: &str) -> Result<Page<BackupRestoreView>, ClientError> {
        self.list(to(endpoint::ListBackupRestores, [project])).await
    }

    /// Returns the restore with this id, or with an id that ends so.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn backup_restore(&self, project: &str, id: &str) -> Result<BackupRestoreView, ClientError> {
        self.ask(to(endpoint::GetBackupRestore, [project, id])).await
    }

    /// Ends a restore, and removes what it has downloaded.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if its VMs and volumes are in place already.
    pub async fn cancel_backup_restore(
        &self,
        project: &str,
        id: &str,
    ) -> Result<BackupRestoreView, ClientError> {
        self.mutate(to(endpoint::CancelBackupRestore, [project, id])).await
    }
}
