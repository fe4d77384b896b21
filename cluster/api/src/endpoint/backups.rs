//! The endpoints for backups and their targets.
//!
//! * A backup, a check and a removal continue without the client. It reads the backup to follow them.
//! * `{id}` may also be an end of a backup's id with at least 4 characters.

use super::prelude::*;
use crate::backup;

const GROUP: Group = Group { name: "backups", description: "Copies of disks in a folder or an S3 bucket." };

endpoints! {
    /// List the targets for backups
    ListBackupTargets: GET "/v1/backup-targets", BackupTargetList,
        NoBody => PageOf<backup::BackupTargetView>, [Paged, Consistent];

    /// Read a target
    GetBackupTarget: GET "/v1/backup-targets/{name}", BackupTargetList,
        NoBody => Json<backup::BackupTargetView>, [Consistent, Tagged];

    /// Add or change a target, and list the backups that it has
    PutBackupTarget: PUT "/v1/backup-targets/{name}", BackupTargetPut,
        Json<backup::PutBackupTarget> => Json<backup::BackupTargetView>, [
            Keyed, Repeatable, Slow, Conditional, Tagged, Fails(&[507]),
        ];

    /// List the backups of a target again, and begin to check and prune it
    SyncBackupTarget: POST "/v1/backup-targets/{name}:sync", BackupTargetSync,
        NoBody => Json<backup::BackupTargetView>,
        [Keyed, Repeatable, Slow, Conditional, Tagged, Fails(&[507])];

    /// Forget a target and its backups, without deleting data
    DeleteBackupTarget: DELETE "/v1/backup-targets/{name}", BackupTargetDelete,
        NoBody => Empty, [Keyed, Conditional];

    /// Read the key that opens the cluster's backups
    ReadRecoveryKey: POST "/v1/cluster:recovery-key", ClusterReadRecoveryKey,
        NoBody => Json<backup::RecoveryKey>, [Repeatable, Fails(&[409])];

    /// List the backups of a project, in the order of their ids
    ListBackups: GET "/v1/projects/{project}/backups", BackupRead,
        NoBody => PageOf<backup::BackupView>, [Paged, Consistent, Tagged];

    /// Begin a backup
    CreateBackup: POST "/v1/projects/{project}/backups", BackupCreate,
        Json<backup::CreateBackup> => Json<backup::BackupView>, [
            Keyed, Conditional, Created, Fails(&[404, 507]),
        ];

    /// Read a backup
    GetBackup: GET "/v1/projects/{project}/backups/{id}", BackupRead,
        NoBody => Json<backup::BackupView>, [Consistent, Tagged, Fails(&[409])];

    /// Begin to read and check all data of a backup
    VerifyBackup: POST "/v1/projects/{project}/backups/{id}:verify", BackupVerify,
        NoBody => Json<backup::BackupView>, [Keyed, Conditional, Tagged];

    /// Begin to delete a backup, also one that runs
    DeleteBackup: DELETE "/v1/projects/{project}/backups/{id}", BackupDelete,
        NoBody => Empty, [Keyed, Conditional];
}
