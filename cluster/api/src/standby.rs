//! Standby copies: another host has all disks of a VM as they were at one instant, a few seconds ago.

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};

/// The shortest bound, in milliseconds. Half of it must be enough for an entry in the log.
pub const BOUND_MS_MIN: u64 = 3000;
/// The longest bound, in milliseconds.
pub const BOUND_MS_MAX: u64 = 3_600_000;
/// The bound in a request that asks for no standby, whatever the defaults say.
pub const OFF: u64 = 0;

/// Checks the bound in a request.
///
/// # Errors
/// What a valid one is.
pub fn check_bound(bound_ms: u64) -> Result<(), String> {
    if bound_ms == OFF || (BOUND_MS_MIN..=BOUND_MS_MAX).contains(&bound_ms) {
        return Ok(());
    }
    Err(format!("must be {} s to {} h, or off", BOUND_MS_MIN / 1000, BOUND_MS_MAX / 3_600_000))
}

/// Whether a copy keeps its bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum StandbyState {
    /// It lacks at most the bound, and is used automatically when the host is lost.
    Current,
    /// It may lack more, and is used only if a user says so.
    Behind,
    /// The host is lost, and the copy is about to take the place of the disks.
    Promoting,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(StandbyState);

impl std::fmt::Display for StandbyState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Current => "current",
            Self::Behind => "behind",
            Self::Promoting => "promoting",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// The standby copy of a VM or volume. A VM and its local volumes have one together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StandbyView {
    /// Name of the node with the copy. Absent while no node can take it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The most that an automatic failover loses, in milliseconds: the shortest that one of its users has.
    pub bound_ms: u64,
    /// Whether it keeps the bound.
    pub state: StandbyState,
    /// Why it is behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// It has had all disks at one instant, so a user can start from it even if it is behind.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub usable: bool,
    /// Age of the oldest write that it lacks, in milliseconds; 0 if it lacks none. Absent if that is not
    /// known, as when the host of the disks does not answer. Only responses to `GET` have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The instant that it shows, in milliseconds of Unix time, if one of the two nodes has told. Only
    /// responses to `GET` have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_at_ms: Option<u64>,
}

/// Body of a request that gives a volume a standby copy, or removes that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SetStandby {
    /// The most that a failover may lose, in milliseconds: 3,000 to 3,600,000. 0: it needs no copy.
    #[cfg_attr(feature = "openapi", schema(maximum = 3600000))]
    pub standby_ms: u64,
}
