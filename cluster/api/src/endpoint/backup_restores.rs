//! The endpoints for restores of backups.
//!
//! * A restore continues without the client. It reads the restore to follow it.
//! * `{id}` may also be an end of a restore's id with at least 4 characters.

use super::prelude::*;
use crate::{backup_restore, saved};

const GROUP: Group = Group { name: "backup-restores", description: "The restores of backups." };
const SAVED: Property = Note(
    "The name is that of a snapshot, `NAME@ID` with the id of a backup, or `NAME@backup` for the newest one. \
     It may begin with `vm=` or `volume=`. The caller also needs `volume:export`.",
);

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

    /// List the disks of a VM or volume in a snapshot or backup
    GetSavedFiles: GET "/v1/projects/{project}/saved-disks/{name}", BackupRestore,
        NoBody => Json<saved::SavedFiles>, [SAVED, Slow, Fails(&[409])];

    /// Read parts of a disk in a snapshot or backup
    ReadSavedDisk: POST "/v1/projects/{project}/saved-disks/{name}:read", BackupRestore,
        NoBody => RawStream, [
            SAVED, Slow,
            NeedsHeader("Upgrade", Word(&[crate::UPGRADE]), "The protocol of the stream."),
            Status(101, "Each message of the node has one byte (1 for the text of a failure, else 0), its \
                length in four bytes, and its content. The first has the size of the disk in eight bytes. The \
                client sends the number of a segment of 4 MiB in eight bytes, and gets that segment, perhaps \
                without the zeros at its end. Numbers are big-endian."),
            Fails(&[409]),
        ];
}
