//! Health checks, as users and images define them.

use std::str::FromStr;

use blixard_vmm_api::health::check_path;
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
    /// A GET request instead of a command. A status from 200 to 399 means healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpCheck>,
    /// A TCP port of the VM instead of a command. An accepted connection means healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp: Option<u16>,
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

impl HealthSpec {
    /// How many of `command`, `http` and `tcp` it has. With none, the command of the image applies.
    pub fn kinds(&self) -> usize {
        [self.command.is_some(), self.http.is_some(), self.tcp.is_some()].into_iter().map(usize::from).sum()
    }

    /// Whether it is an HTTP or TCP check.
    pub fn connects(&self) -> bool {
        self.http.is_some() || self.tcp.is_some()
    }
}

/// The request of an HTTP health check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HttpCheck {
    /// Port of the VM. Absent: the TCP port that the image exposes if there is exactly one, or else 80.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Path and query, percent-encoded. Absent: `/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

impl FromStr for HttpCheck {
    type Err = String;

    /// Reads `[PORT][/PATH]`.
    fn from_str(text: &str) -> Result<Self, String> {
        let (port, path) =
            text.split_once('/').map_or((text, None), |(port, rest)| (port, Some(format!("/{rest}"))));
        let port = (!port.is_empty() || path.is_none()).then(|| parse_port(port)).transpose();
        let port = port.map_err(|why| format!("{why}; use a form such as 8080/health, 8080 or /health"))?;
        path.as_deref().map_or(Ok(()), check_path)?;
        Ok(Self { port, path })
    }
}

/// Reads the port of a check.
///
/// # Errors
/// It is no port.
pub fn parse_port(text: &str) -> Result<u16, String> {
    text.parse()
        .ok()
        .filter(|port| *port > 0)
        .ok_or_else(|| "the port must be a number from 1 to 65535".into())
}
