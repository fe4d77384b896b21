//! Applications: groups of VMs that a file describes. The cluster keeps the newest versions that were
//! applied, so that users can go back to one.

use serde::{Deserialize, Serialize};

pub use crate::labels::{APP_LABEL, JOB_APP_LABEL};
use crate::rollout::RolloutView;

/// Label with the compose project that created a VM or volume, if another could have the same application.
pub const COMPOSE_LABEL: &str = "blixard.compose";
/// Label of a volume that stands for a folder of a client. The client recognises the folder by its value.
pub const FOLDER_LABEL: &str = "blixard.folder";
/// Label of the empty volume `VM.old-disk`, with the id of a removed VM whose kept disk has its data.
pub const DISK_OF_LABEL: &str = "blixard.disk-of";
/// Labels that begin so say what looks after a VM, such as an application or a job.
pub const OWNER_LABELS: &str = "blixard.";

/// Longest content of a revision in bytes.
pub const CONTENT_BYTES_MAX: usize = 256 << 10;

/// An application, and the versions of it that the cluster keeps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Application {
    /// Name of the application.
    pub name: String,
    /// The newest revision first.
    pub revisions: Vec<Revision>,
    /// Always true: the cluster runs the rollouts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_rollouts: bool,
    /// Its VMs reach each other across hosts, so only those that share files have to be on one node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spreads: bool,
    /// Its newest rollout, without the steps that have ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutView>,
    /// The default sizes of its project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defaults: Option<crate::sizes::Defaults>,
    /// `NAME:SECRET`, the key for the digests of its secret files. Such a digest begins with `NAME:`. Only
    /// callers that may change the application or create VMs get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest_key: Option<String>,
}

/// The name in an [`Application::digest_key`], or in a digest that was made with one.
pub fn key_name(text: &str) -> Option<&str> {
    text.split_once(':').map(|(name, _)| name)
}

/// Splits the name `STEM.KEY.DIGEST` of a secret that holds one value of a compose file's secret. Returns the
/// stem and the name of the [`Application::digest_key`].
pub fn compose_secret_parts(name: &str) -> Option<(&str, &str)> {
    name.rsplit_once('.')?.0.rsplit_once('.')
}

/// A version of an application that was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Revision {
    /// When `apply` began or completed it, in milliseconds of Unix time.
    pub at_ms: u64,
    /// Whether all of it was carried out.
    pub complete: bool,
    /// The wanted state, in a format that only Blixard reads.
    pub content: String,
}

/// A new revision. It replaces one that was not completed, and one with the same content. The client makes
/// the changes itself, so the cluster ends its rollout of the application and replaces no more replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeepRevision {
    /// See [`Revision::complete`].
    #[serde(default)]
    pub complete: bool,
    /// See [`Revision::content`]. At most [`CONTENT_BYTES_MAX`] bytes.
    pub content: String,
}
