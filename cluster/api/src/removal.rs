//! Removals of VMs: automatic ones, kept disks, and a check of the steps that follow a removal.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::VmId;
pub use crate::expiry::AutoRemove;

/// Why the disk of a removed VM is kept. In both cases it stays until a request deletes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepDisk {
    /// For its user.
    Stays,
    /// For a rollout that may go back to it, and that deletes it afterwards.
    #[serde(rename = "expires")]
    Fallback,
}

impl KeepDisk {
    /// The value of the parameter `keep_disk`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Stays => "stays",
            Self::Fallback => "expires",
        }
    }
}

impl std::str::FromStr for KeepDisk {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Stays, Self::Fallback]
            .into_iter()
            .find(|keep| keep.word() == text)
            .ok_or("not stays or expires")
    }
}

/// Asks whether the cluster would accept a sequence of changes. Nothing is changed or reserved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckSteps {
    /// The changes. Each is checked as if those before it were complete.
    pub steps: Vec<VmStep>,
    /// Jobs that are created or replaced afterwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<crate::job::CreateJob>,
    /// Services whose names and ports count as free.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_services: Vec<String>,
    /// Changes of services, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceStep>,
}

/// One change of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceStep {
    /// How many of the `steps` come before it.
    pub after: usize,
    /// Name of the service.
    pub name: String,
    /// The service is created. Otherwise it must exist.
    pub is_new: bool,
    /// All its settings afterwards.
    pub spec: crate::service::ServiceConfig,
}

/// One change of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmStep {
    /// What happens.
    pub action: VmAction,
    /// The VM, or the id for a new one.
    pub id: VmId,
    /// For `update`, a merge patch of `{name, spec, attachments}`. For `create`, these members; one that is
    /// absent has its value from the previous `create`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub config: serde_json::Map<String, Value>,
    /// For `create`: a VM on whose node the new one must be, such as one from an earlier step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub beside: Option<VmId>,
}

/// What a step does with a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum VmAction {
    /// Creates and starts it.
    Create,
    /// Changes it, with a restart if necessary.
    Update,
    /// Starts it.
    Start,
    /// Stops it.
    Stop,
    /// Removes it.
    Remove,
    /// Removes it, and keeps its disk until a user deletes that.
    RemoveKeepingDisk,
}

/// Whether a VM can have no data on its host, so that it may start elsewhere without having been declared
/// disposable. `are_stored` tells whether each of its volumes is on a storage.
pub fn loses_nothing(
    spec: &crate::vm::VmSpec,
    attachments: &crate::attachments::Attachments,
    image: Option<&crate::image::ImageConfig>,
    are_stored: bool,
) -> bool {
    let is_root_stored = spec.storage.is_some() || attachments.mounts.iter().any(|mount| mount.path == "/");
    let writes_disk = || crate::upgrade::spelling::typed(spec).awaits_files || attachments.writes_disk(image);
    are_stored && attachments.shares.is_empty() && (is_root_stored || !writes_disk())
}
