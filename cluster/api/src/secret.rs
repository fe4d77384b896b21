//! Secrets: values that the cluster stores encrypted and gives only to the workloads of VMs.

use blixard_vmm_api::guest::secret::{NAME_BYTES_MAX, is_name};
pub use blixard_vmm_api::guest::secret::{SECRETS_MAX, VALUE_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::ProjectName;

/// How the workload of a VM gets a secret of its project: as a file in `/run/secrets`, or as a variable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SecretUse {
    /// Name of the secret.
    pub name: String,
    /// Name of the file. Absent: that of the secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// Name of an environment variable that has the value. There is no file then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub env: Option<String>,
    /// Signal that the workload gets when the file has changed, such as `HUP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<String>,
    /// Absolute path of the file, instead of one in `/run/secrets`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Owner of the file. Absent: root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// Group of the file. Absent: root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    /// Permissions of the file. Absent: octal 444.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

impl SecretUse {
    /// Whether the file has its own path, owner or mode.
    pub fn has_file_options(&self) -> bool {
        self.path.is_some() || self.uid.or(self.gid).or(self.mode).is_some()
    }

    /// Name of the variable or of the file.
    pub fn target(&self) -> &str {
        self.env.as_deref().or(self.file.as_deref()).unwrap_or(&self.name)
    }
}

/// A secret as the API reports it. No response contains its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SecretView {
    /// Name.
    pub name: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Counts its values, from 1. For `If-Match`.
    pub generation: u64,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When its value was set, in milliseconds of Unix time.
    pub updated_at_ms: u64,
    /// Name of the key with which it is encrypted.
    pub key: String,
    /// Number of VMs that use it.
    pub vms: u64,
    /// Number of those that run.
    pub running: u64,
    /// Number of those that have confirmed the present value. Only lists and reads have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<u64>,
    /// Why VMs do not get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The result of encrypting all secrets with a new key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RotatedKey {
    /// Name of the new key.
    pub key: String,
    /// Number of secrets that are encrypted with it.
    pub secrets: u64,
}

/// Checks the name of a secret or of its file.
///
/// # Errors
/// What a valid name looks like.
pub fn check_secret_name(name: &str) -> Result<(), String> {
    if is_name(name) {
        return Ok(());
    }
    Err(format!("must be 1 to {NAME_BYTES_MAX} letters, digits, _ . and -, and begin with a letter or digit"))
}
