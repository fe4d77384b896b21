//! What users can do when the state or a target refuses a request about backups.

use blixard_api::backup::SubjectKind;
use blixard_backup_api::{Error, ErrorKind};

use crate::operations::Failure;
use crate::state::backup::BackupRefusal;

impl From<BackupRefusal> for Failure {
    fn from(refusal: BackupRefusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            BackupRefusal::Unknown(_) => Self::not_found(text).suggest("blixard backup ls lists the backups"),
            BackupRefusal::NoTarget(_) => {
                Self::not_found(text).suggest("blixard backup target ls lists the targets")
            }
            BackupRefusal::NoDefault => Self::conflict(text).suggest(
                "name one with --target, or let an admin add one: blixard backup target add NAME PLACE",
            ),
            BackupRefusal::NoSubject(subject) => Self::not_found(text).suggest(match subject.kind {
                SubjectKind::Volume => "blixard volume ls lists the volumes",
                _ => "blixard ps --all lists the VMs",
            }),
            BackupRefusal::Empty(_) => Self::conflict(text).suggest("back it up after a VM has used it"),
            BackupRefusal::LeftOut { .. } => {
                Self::conflict(text).suggest("back up the VM or the volume that has the data")
            }
            BackupRefusal::IdTaken(_) => Self::conflict(text).suggest("choose a new id"),
            BackupRefusal::NoData(_) => Self::conflict(text).suggest("blixard backup ls lists the others"),
            BackupRefusal::Restoring => Self::conflict(text).suggest("wait until the restore has ended"),
            BackupRefusal::Moved { .. } => Self::conflict(text)
                .suggest("use another name, or remove the target first; its data stays where it is"),
            BackupRefusal::PlaceTaken(name) => {
                Self::conflict(text).suggest(format!("to change its credentials, use the name {name}"))
            }
            BackupRefusal::ReadOnly(name) => Self::conflict(text)
                .suggest(format!("to write to it, add it again after: blixard backup target rm {name}")),
            BackupRefusal::TargetInUse(_) => Self::conflict(text).suggest("remove that first"),
            BackupRefusal::TooMany { .. } => {
                Self::no_capacity(text).suggest("remove some that are no longer needed")
            }
        }
    }
}

impl From<Error> for Failure {
    /// The program has repeated its requests already, so a client must not repeat them again by itself.
    fn from(error: Error) -> Self {
        let failure = Self::conflict(error.message);
        match error.kind {
            ErrorKind::WrongKey => failure
                .suggest("pass the recovery key of the cluster that has used this place: --key-file FILE"),
            _ => failure,
        }
    }
}
