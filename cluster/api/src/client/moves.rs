//! The call that moves VMs and volumes to other nodes.

use super::{Client, ClientError};
use crate::moves::{Migrate, MoveSubject, MoveView};
use crate::{ProjectStr, endpoint};

impl Client {
    /// Begins to move a VM or a volume. The cluster finishes the move.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it cannot move as requested, 507 if no target takes it.
    pub async fn migrate(
        &self,
        project: &ProjectStr,
        (subject, name): (MoveSubject, &str),
        wanted: &Migrate,
    ) -> Result<MoveView, ClientError> {
        let request = match subject {
            MoveSubject::Volume => endpoint::MigrateVolume.at((project, name)),
            _ => endpoint::MigrateVm.at((project, name)),
        };
        self.call(request.for_real().json(wanted)).await
    }
}
