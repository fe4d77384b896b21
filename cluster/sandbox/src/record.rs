//! What makes a VM a sandbox or a snapshot: an annotation with what the VM's own fields cannot hold.

use std::collections::BTreeMap;

use blixard_api::VmId;
use blixard_api::expiry::ExpiryAction;
use blixard_api::vm::{Desired, VmView};
use blixard_workflow::exit::runs;
use serde::{Deserialize, Serialize};

/// The key of the annotation.
pub const KEY: &str = blixard_api::annotations::SANDBOX;
/// Annotations whose keys begin with this are not metadata.
pub const RESERVED: &str = "blixard.";
const NAME_PREFIX: &str = "sandbox-";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The VM. A fork that the gateway has not made inherits the annotation, but has another id. Nodes
    /// change this field when they restore a backup.
    pub id: VmId,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_snapshot: bool,
    pub template: String,
    /// A request for the guest resumes the sandbox.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resumes: bool,
    /// Variables for commands. Only a fork needs them here, because its guest has those of its parent.
    /// Nodes recognise what they must encrypt by the name of this field.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// The network rules, as the caller has written them.
    #[serde(default)]
    pub egress: Egress,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Egress {
    pub internet: Option<bool>,
    pub allow: Vec<String>,
    pub deny: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Running,
    Paused,
}

impl Record {
    pub fn new(id: VmId, template: &str) -> Self {
        let (env, egress) = Default::default();
        Self { id, is_snapshot: false, template: template.to_owned(), resumes: false, env, egress }
    }

    /// The record of a sandbox or snapshot that is not being removed.
    pub fn of(vm: &VmView) -> Option<Self> {
        let record: Self = serde_json::from_str(vm.spec.annotations.get(KEY)?).ok()?;
        (record.id == vm.id && vm.desired != Desired::Gone).then_some(record)
    }

    /// The value of the annotation.
    pub fn text(&self) -> String {
        // Serialising strings cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The annotations of a VM with this record and metadata.
    pub fn beside(&self, mut metadata: BTreeMap<String, String>) -> BTreeMap<String, String> {
        metadata.insert(KEY.to_owned(), self.text());
        metadata
    }
}

pub fn metadata(vm: &VmView) -> BTreeMap<String, String> {
    let own = vm.spec.annotations.iter().filter(|(key, _)| !key.starts_with(RESERVED));
    own.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Whether a sandbox is paused instead of removed at its timeout.
pub fn pauses(vm: &VmView) -> bool {
    vm.spec.expiry.is_some_and(|expiry| expiry.action == ExpiryAction::Suspend)
}

/// The state of a sandbox. One whose guest has ended has none, and only waits for its removal. If no removal
/// is due, it counts as paused, so that its owner still finds it.
pub fn state(vm: &VmView) -> Option<State> {
    match (runs(vm), vm.inactive) {
        (true, None) => Some(State::Running),
        (true, Some(_)) => Some(State::Paused),
        (false, _) => vm.expires_at_ms.is_none().then_some(State::Paused),
    }
}

/// The id as the SDKs see it. It is a part of host names.
pub fn sandbox_id(id: VmId) -> String {
    id.to_string().to_lowercase()
}

/// The reverse of [`sandbox_id`].
pub fn vm_id(text: &str) -> Option<VmId> {
    text.to_ascii_uppercase().parse().ok()
}

/// The id that the clients of a sandbox know. A restore gives its VM a new id, and keeps its name.
pub fn known_id(vm: &VmView) -> VmId {
    vm.name.strip_prefix(NAME_PREFIX).and_then(vm_id).unwrap_or(vm.id)
}

/// The name of a sandbox's VM.
pub fn vm_name(id: VmId) -> String {
    format!("{NAME_PREFIX}{}", sandbox_id(id))
}
