//! The file that the agent keeps about each named volume.

use std::path::PathBuf;

use blixard_agent_api::ProjectName;
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::durable;
use crate::host::Host;

/// The record of a volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    pub id: VmId,
    #[serde(default)]
    pub name: String,
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub project: ProjectName,
    /// It is being created. No VM has had it, and it contains nothing that a user relies on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
    /// Only the host's kernel has written its blocks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

pub fn folder(host: &Host) -> PathBuf {
    host.config.state.join("named")
}

pub fn record(host: &Host, id: VmId) -> PathBuf {
    folder(host).join(format!("{id}.json"))
}

pub fn write_record(host: &Host, id: VmId, unfinished: bool, shared: bool) -> Result<(), String> {
    // The host owns nothing on a storage, and an image gets its name only when it is complete.
    if host.storages.image(id).is_some() {
        return Ok(());
    }
    let written = {
        let core = host.core();
        let name = core.named.name_of(id).cloned().unwrap_or_default();
        // A volume stays in the project for which it was created, also if the plan has changed meanwhile.
        let own = Some(core.recorded_project(id)).filter(|own| !unfinished && !own.is_empty());
        let project = own.or_else(|| core.planned_project(id)).unwrap_or_default().to_owned();
        Record { id, name, project, unfinished, shared }
    };
    let text = serde_json::to_vec(&written).map_err(|error| error.to_string())?;
    durable::replace(&record(host, id), &text).map_err(|e| format!("cannot record the volume: {e}"))?;
    if let Some(volume) = host.core().named.volumes.get_mut(&id) {
        (volume.project, volume.shared) = (written.project, shared);
    }
    Ok(())
}
