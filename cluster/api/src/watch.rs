//! Events of a watch, which reports changes as they happen.

use serde::{Deserialize, Serialize};

use crate::vm::VmView;

/// One line of a watch. Events arrive in order of revision, and none is skipped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = WatchEvent))]
pub struct Event {
    /// Revision after the change. A new watch with `?after=` this revision continues from here. If one
    /// revision changes several VMs, only the last of its events has it, and the others have the one before.
    /// A client that is interrupted between them gets all of them again.
    pub revision: u64,
    /// What happened.
    pub change: Change,
}

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Change {
    /// A VM was created or changed. This is its new state.
    Vm(Box<VmView>),
    /// A VM is gone.
    VmGone {
        /// Its project.
        project: String,
        /// Its name.
        name: String,
        /// Its id.
        id: blixard_vmm_api::VmId,
    },
    /// Nothing happened. Sent at least every 15 s to show that the connection works.
    Beat,
}
