//! Images and kernels.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::health::HealthSpec;
use crate::tolerant::open_enum;
use crate::{ProjectName, ProjectStr};

/// Stands in place of a project for the images that all projects can use.
pub const COMMON: &ProjectStr = ProjectStr::NONE;
/// An image: a read-only root file system, identified by its digest, and what to run from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageView {
    /// Name.
    pub name: String,
    /// The project that owns it. Absent if it is common to all projects.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// `sha256:…` of the file system image.
    pub digest: String,
    /// Size of the file system image in bytes.
    pub size_bytes: u64,
    /// File system: `erofs`.
    pub fs: String,
    /// When it was imported, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// What to run.
    pub config: ImageConfig,
    /// Where it was pulled from. Absent if it was imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageSource>,
    /// Names of the nodes that keep it for all others. Only in the response to a request for this image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Name of the kernel that was found in it. Its VMs start with that one unless they name another. Only in
    /// the response to a request for this image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
}

impl ImageView {
    /// Whether it has a name. Otherwise it is listed under its digest.
    pub fn has_name(&self) -> bool {
        self.name != self.digest
    }
}

/// The registry image that an image was made from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageSource {
    /// Registry, repository and tag, for example `docker.io/library/nginx:latest`.
    pub reference: String,
    /// Digest of the manifest in the registry: `sha256:…`.
    pub digest: String,
}

/// Asks for an image from a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PullImage {
    /// The image, named as for `docker pull`: `nginx`, `ghcr.io/org/app:1.2` or `app@sha256:…`.
    pub reference: String,
    /// Ask the registry even if the cluster has an image of this name.
    #[serde(default)]
    pub always: bool,
    /// `linux/amd64`, which is the default, or a variant of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// Credentials for the registry. They are used for this request only and not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Credentials>,
}

/// Credentials for a registry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Credentials {
    /// A user name and a password or access token.
    Password {
        /// User name.
        username: String,
        /// Password.
        password: String,
    },
    /// An OAuth2 refresh token, which credential helpers return for the user name `<token>`.
    IdentityToken(String),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials(…)")
    }
}

/// One line of the response to a [`PullImage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum PullEvent {
    /// Progress of the pull.
    Progress(PullProgress),
    /// The image is there. This is the last line.
    Done(Box<ImageView>),
    /// The pull failed. This is the last line.
    Failed {
        /// The status that the response would have had if the failure had come before the first line.
        status: u16,
        /// The error.
        error: crate::ApiError,
    },
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(serde_json::Value),
}
open_enum!(PullEvent);

/// Progress of a pull.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PullProgress {
    /// Bytes that have arrived.
    pub received_bytes: u64,
    /// Bytes of all layers together.
    pub total_bytes: u64,
    /// All bytes have arrived, and the root file system is being written.
    #[serde(default)]
    pub importing: bool,
}

/// Gives an image a further name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TagImage {
    /// The further name. If another image has it, the name refers to this image from then on.
    pub name: String,
}

/// Removes the images that have no name and that nothing needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PruneImages {
    /// Also remove those with a name. Absent means `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all: Option<bool>,
    /// Only list them.
    #[serde(default)]
    pub dry_run: bool,
    /// Remove no image, and only empty the nodes' caches of downloaded layers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cache_only: bool,
}

/// How to run an image, as the image itself defines it (OCI image-spec, config.md).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageConfig {
    /// Program and first arguments.
    #[serde(default)]
    pub entrypoint: Vec<String>,
    /// Further arguments, or the program when there is no entry point.
    #[serde(default)]
    pub command: Vec<String>,
    /// Environment variables.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Working directory; empty means `/`.
    #[serde(default)]
    pub cwd: String,
    /// `user[:group]`; empty means root.
    #[serde(default)]
    pub user: String,
    /// Labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Health check of the program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthSpec>,
    /// Name or number of the signal that stops the program; empty means SIGTERM.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// Folders that the image declares as volumes. They lie on the VM's disk itself, not on an overlay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Ports that the program listens on, such as `80/tcp`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposed_ports: Vec<String>,
}

/// A guest kernel with its modules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KernelView {
    /// Name. VMs that name no kernel use that of their image, or else `default`.
    pub name: String,
    /// Release, as `uname -r` prints it in the guest.
    pub release: String,
    /// `sha256:…` of the kernel.
    pub digest: String,
    /// `sha256:…` of the initramfs.
    pub initramfs_digest: String,
    /// Size of the kernel, the initramfs and all modules in bytes.
    pub size_bytes: u64,
    /// Modules in the initramfs, which guests need to start.
    pub modules: Vec<String>,
    /// Always true: VMs can have all mounts and process settings with any kernel.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stacks_mounts: bool,
    /// Parameters that its VMs get from the boot loader of the disk that it was found in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<String>,
    /// When it was imported, in milliseconds of Unix time.
    pub created_at_ms: u64,
}
