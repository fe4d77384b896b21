//! Calls about backups of the cluster's state.

use super::request::to;
use super::{Client, ClientError};
use crate::endpoint;
use crate::state_backup::{RestoreState, StateBackups, StateRestoreView};

impl Client {
    /// Lists the times to which the cluster's state can be restored.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_state_backups(&self) -> Result<StateBackups, ClientError> {
        self.ask(to(endpoint::ListStateBackups, [])).await
    }

    /// Backs up the cluster's state on the node and in the default target.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the node cannot write one of them.
    pub async fn back_up_state(&self) -> Result<StateBackups, ClientError> {
        self.ask(to(endpoint::BackUpState, []).repeatable().slow()?).await
    }

    /// Begins to restore a cluster into this one.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if this cluster is not empty, or the backup cannot be read.
    pub async fn restore_state(&self, wanted: &RestoreState) -> Result<StateRestoreView, ClientError> {
        self.ask(to(endpoint::RestoreState, []).json(wanted)?.repeatable().slow()?).await
    }

    /// Returns how far that restore has come.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if there is none, or it was finished.
    pub async fn state_restore(&self) -> Result<StateRestoreView, ClientError> {
        self.ask(to(endpoint::GetStateRestore, [])).await
    }
}
