//! An agent of 0.2.0 lets a kept disk expire unless its description says `stays`. An operator who goes back
//! to that release must not lose the volumes that were kept in the meantime.

use blixard_agent_api::KeptDisk;
use serde::Serialize;

/// The content of the file that describes a kept disk.
pub fn description(volume: &KeptDisk) -> serde_json::Result<Vec<u8>> {
    #[derive(Serialize)]
    struct Description<'a> {
        #[serde(flatten)]
        volume: &'a KeptDisk,
        stays: bool,
    }
    serde_json::to_vec(&Description { volume, stays: true })
}
