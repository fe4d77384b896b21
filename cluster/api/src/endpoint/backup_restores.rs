//! The endpoints for restores of backups.
//!
//! * A restore continues without the client. It reads the restore to follow it.
//! * `{id}` may also be an end of a restore's id with at least 4 characters.

use super::prelude::*;
use crate::backup_restore;

const GROUP: Group = Group { name: "backup-restores", description: "The restores of backups." };

endpoints! {
    /// List the restores of a project, in the order of their ids
    ListBackupRestores: GET "/v1/projects/{project}/backup-restores", BackupRead,
        NoBody => PageOf<backup_restore::BackupRestoreView>, [Paged, Consistent, Tagged];

    /// Begin to restore a backup
    CreateBackupRestore: POST "/v1/projects/{project}/backup-restores", BackupRestore,
        Json<backup_restore::RestoreBackup> => Json<backup_restore::BackupRestoreView>, [
            Note("The caller also needs the actions that create or replace what is restored."),
            Keyed, Conditional, Slow, Created, Tagged, Fails(&[404, 507]),
        ];

    /// Read a restore
    GetBackupRestore: GET "/v1/projects/{project}/backup-restores/{id}", BackupRead,
        NoBody => Json<backup_restore::BackupRestoreView>, [Consistent, Tagged, Fails(&[409])];

    /// Cancel a restore
    CancelBackupRestore: POST "/v1/projects/{project}/backup-restores/{id}:cancel", BackupRestore,
        NoBody => Json<backup_restore::BackupRestoreView>, [Keyed, Conditional, Tagged];
}
