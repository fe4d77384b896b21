//! The annotation with what Docker's clients have said about a container, and its VM cannot hold.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_api::VmId;
use blixard_api::attachments::{Mount, Port, Tmpfs};
use blixard_api::vm::VmView;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The key of the annotation. Networks and volumes that the gateway creates are marked with it too.
pub const KEY: &str = "blixard.docker";

/// A VM that the gateway has not created has the default record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The VM. A fork inherits the annotation, which says nothing true about it.
    pub id: Option<VmId>,
    /// The gateway has created the VM. It prunes no others, and takes no ports from them.
    pub is_own: bool,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    /// Standard input ends with that of the first client.
    pub stdin_once: bool,
    /// `ExposedPorts` of the request, such as `80/tcp`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed: Vec<String>,
    /// The members of `HostConfig` that were not empty. They have no variables of the workload.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub host: Map<String, Value>,
    /// The ports that a start publishes. Even a stopped VM owns its ports, which a container does not.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// The same for its fixed addresses, by the names of their networks.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, IpAddr>,
    /// The volumes that it gets at its first boot, because a running VM had one of them at its creation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waiting_mounts: Vec<Mount>,
    /// Its folders in memory, while boots for files have others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tmpfs: Option<Vec<Tmpfs>>,
    /// The volumes that were created for it without a name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub anonymous: Vec<String>,
    /// The last run of the workload before the VM was booted without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run: Option<Run>,
}

/// A run of a workload. Times are milliseconds of Unix time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    pub started_at_ms: Option<u64>,
    pub ended_at_ms: Option<u64>,
    pub exit_code: u8,
}

impl Record {
    pub fn of(vm: &VmView) -> Self {
        let stored = vm.spec.annotations.get(KEY).and_then(|text| serde_json::from_str::<Self>(text).ok());
        stored.filter(|record| record.id == Some(vm.id)).unwrap_or_default()
    }

    /// The value of the annotation.
    pub fn text(&self) -> String {
        // Serialising strings and numbers cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The merge patch that stores it.
    pub fn patch(&self) -> Value {
        json!({ "spec": { "annotations": { KEY: self.text() } } })
    }
}
