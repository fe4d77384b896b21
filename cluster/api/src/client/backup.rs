//! Calls about backups and their targets.

use super::request::to;
use super::{Client, ClientError};
use crate::backup::{BackupTargetView, BackupView, CreateBackup, PutBackupTarget, RecoveryKey};
use crate::{Page, endpoint};

impl Client {
    /// Lists the targets for backups, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_backup_targets(&self) -> Result<Page<BackupTargetView>, ClientError> {
        self.list(to(endpoint::ListBackupTargets, [])).await
    }

    /// Adds a target, or changes its credentials or settings.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the node cannot use the place, or the key does not fit.
    pub async fn put_backup_target(
        &self,
        name: &str,
        target: &PutBackupTarget,
    ) -> Result<BackupTargetView, ClientError> {
        self.ask(to(endpoint::PutBackupTarget, [name]).json(target)?.repeatable().slow()?).await
    }

    /// Makes the lists of backups match what a target has.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the node cannot read the target.
    pub async fn sync_backup_target(&self, name: &str) -> Result<BackupTargetView, ClientError> {
        self.ask(to(endpoint::SyncBackupTarget, [name]).repeatable().slow()?).await
    }

    /// Forgets a target and its backups. Their data stays.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it is in use.
    pub async fn delete_backup_target(&self, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteBackupTarget, [name])).await
    }

    /// Returns the key that opens the cluster's backups.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn recovery_key(&self) -> Result<RecoveryKey, ClientError> {
        self.ask(to(endpoint::ReadRecoveryKey, []).repeatable()).await
    }

    /// Lists the backups of a project, sorted by id.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_backups(&self, project: &str) -> Result<Page<BackupView>, ClientError> {
        self.list(to(endpoint::ListBackups, [project])).await
    }

    /// Begins a backup.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if the subject or the target does not exist.
    pub async fn create_backup(&self, project: &str, new: &CreateBackup) -> Result<BackupView, ClientError> {
        self.mutate(to(endpoint::CreateBackup, [project]).json(new)?).await
    }

    /// Returns the backup with this id, or with an id that ends so.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn backup(&self, project: &str, id: &str) -> Result<BackupView, ClientError> {
        self.ask(to(endpoint::GetBackup, [project, id])).await
    }

    /// Begins to check all data of a backup.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it has no data.
    pub async fn verify_backup(&self, project: &str, id: &str) -> Result<BackupView, ClientError> {
        self.mutate(to(endpoint::VerifyBackup, [project, id])).await
    }

    /// Begins to delete a backup.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 while it is restored.
    pub async fn delete_backup(&self, project: &str, id: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteBackup, [project, id])).await
    }
}
