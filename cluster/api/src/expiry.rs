//! The time to live of a VM, and its renewal.

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};

/// Shortest and longest time to live in milliseconds.
pub const TTL_MS: std::ops::RangeInclusive<u64> = 1000..=365 * 24 * 60 * 60 * 1000;

/// When the cluster removes or suspends a VM. The time begins at the creation, at each renewal, and when a
/// suspended VM is resumed. A suspended VM does not expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Expiry {
    /// The time to live in milliseconds, from a second to a year.
    #[cfg_attr(feature = "openapi", schema(minimum = 1000))]
    pub ttl_ms: u64,
    /// What happens then. Absent: `remove`.
    #[serde(default)]
    pub action: ExpiryAction,
}

/// What happens to a VM when it expires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ExpiryAction {
    /// It is removed with its disk, even if it runs. This needs the right `vm:delete`.
    #[default]
    Remove,
    /// It is suspended. The time passes only while it runs. This needs the right `vm:stop`.
    Suspend,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(ExpiryAction);

/// Body of a request that begins the time to live of a VM again; it may be empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RenewVm {
    /// The new time to live in milliseconds. 0 removes the expiry. Absent: the VM keeps its time to live.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The new action. Absent: the VM keeps its action, or gets `remove`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<ExpiryAction>,
    /// Change nothing if the VM would expire earlier than without this request, or has no expiry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub extend_only: bool,
}

impl RenewVm {
    /// Gives a VM this time to live from now on.
    pub fn to(ttl_ms: u64) -> Self {
        Self { ttl_ms: Some(ttl_ms), ..Self::default() }
    }

    /// The expiry that a VM gets instead of `present`.
    pub fn applied_to(self, present: Option<Expiry>) -> Option<Expiry> {
        let ttl_ms = self.ttl_ms.or(present.map(|it| it.ttl_ms)).filter(|ms| *ms > 0)?;
        Some(Expiry { ttl_ms, action: self.action.or(present.map(|it| it.action)).unwrap_or_default() })
    }
}

/// When the cluster removes a VM that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AutoRemove {
    /// Time in which clients can still read the exit code and the logs, in milliseconds.
    #[cfg_attr(feature = "openapi", schema(minimum = 1000, maximum = 86400000))]
    pub delay_ms: u64,
}

impl Default for AutoRemove {
    fn default() -> Self {
        Self { delay_ms: 1000 }
    }
}
