//! Events: what happened in the cluster, and why.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::ProjectName;

/// What happened at one moment. All nodes derive the same events from the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Event {
    /// Revision of the change. One change can have several events.
    pub revision: u64,
    /// When it was recorded, in milliseconds of Unix time.
    pub at_ms: u64,
    /// The kind of object that it happened to.
    pub subject: Subject,
    /// What happened, for example `created`; see [`ACTIONS`].
    pub action: Cow<'static, str>,
    /// Name of the VM, node, image, service or volume.
    pub name: String,
    /// Project of the VM, image, service or volume.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Id of the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<VmId>,
    /// Name of the node on which the VM is placed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// Name of the image that the VM was created from.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// Why, or further details.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// The reason of `starting` for a boot without the workload.
pub const RESCUE_REASON: &str = "without its workload";

/// All actions that this version knows.
pub const ACTIONS: [&str; 45] = [
    "agent-back",
    "agent-trouble",
    "anomaly",
    "anomaly-ended",
    "asleep",
    "awake",
    "changed",
    "cordoned",
    "created",
    "disk-full",
    "disk-grown",
    "down",
    "draining",
    "ended",
    "expired",
    "failed",
    "failed-over",
    "gap",
    "healthy",
    "joined",
    "leaving",
    "move-failed",
    "moved",
    "moving",
    "not-resumed",
    "not-suspended",
    "oom",
    "paused",
    "placed",
    "ready",
    "rebooting",
    "removed",
    "removing",
    "renamed",
    "restarted",
    "restored",
    "resumed",
    "started",
    "starting",
    "stopping",
    "suspected",
    "suspended",
    "uncordoned",
    "unhealthy",
    "up",
];

/// The kind of object that an event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Subject {
    /// A VM.
    Vm,
    /// A node.
    Node,
    /// An image.
    Image,
    /// A service.
    Service,
    /// A named volume. Only its moves to other nodes have events.
    Volume,
    /// The history itself: events before this one are missing on the node that answers.
    History,
    /// Something that this version does not know.
    #[serde(other)]
    Other,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Vm => "vm",
            Self::Node => "node",
            Self::Image => "image",
            Self::Service => "service",
            Self::Volume => "volume",
            Self::History => "history",
            Self::Other => "other",
        })
    }
}

impl FromStr for Subject {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            // As Docker calls it.
            "vm" | "container" => Ok(Self::Vm),
            "node" => Ok(Self::Node),
            "image" => Ok(Self::Image),
            "service" => Ok(Self::Service),
            "volume" => Ok(Self::Volume),
            _ => Err(format!(
                "there are no events of type {text:?}: vm, node, image, service and volume are allowed"
            )),
        }
    }
}
