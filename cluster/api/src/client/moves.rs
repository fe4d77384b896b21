//! The call that moves VMs and volumes to other nodes.

use super::{Client, ClientError};
use crate::endpoint;
use crate::moves::{Migrate, MoveSubject, MoveView};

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
            MoveSubject::Volume => endpoint::MigrateVolume.at([project, name]),
            _ => endpoint::MigrateVm.at([project, name]),
        };
        self.call(request.for_real().json(wanted)).await
    }
}
