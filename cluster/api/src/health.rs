//! Health checks, as users and images define them.

pub use blixard_vmm_api::health::{Health, HealthState};
use serde::{Deserialize, Serialize};

/// Default pause between two checks in milliseconds (as in Docker).
pub const INTERVAL_MS_DEFAULT: u64 = 30_000;
/// Default time limit of a check in milliseconds (as in Docker).
pub const TIMEOUT_MS_DEFAULT: u64 = 30_000;
/// Default number of failures in a row that make a VM unhealthy (as in Docker).
pub const RETRIES_DEFAULT: u32 = 3;

/// A health check of a VM. For an absent field, the value of the image applies, or else the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HealthSpec {
    /// Program and arguments to run in the guest. Exit code 0 means healthy. An empty list
    /// disables the check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    /// Pause before the first check and between checks in milliseconds: 100 to a day, by default 30,000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// Time limit of one check in milliseconds: 100 to a day, by default 30,000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// Number of failures in a row that make the VM unhealthy: 1 to 1,000,000, by default 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// Time after the start in which failures before the first success do not count, in milliseconds: at most
    /// a day, by default 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period_ms: Option<u64>,
    /// Pause between checks in that time, until the first success, in milliseconds: 100 to a day, by default
    /// 5,000 or the interval if that is shorter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_interval_ms: Option<u64>,
}
