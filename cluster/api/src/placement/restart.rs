//! The restart policy of a VM.

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};

/// What happens when a VM ends although it should run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Restart {
    /// When it is started again.
    pub when: RestartWhen,
    /// Pause before the first restart in milliseconds. It doubles with each restart.
    pub backoff_ms: u64,
    /// Longest pause in milliseconds. If a VM has run for this long or more, its next pause is the
    /// first one again.
    pub backoff_max_ms: u64,
    /// Most restarts in a row, not counting those after a boot of the host. Absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Start it again after a boot of its host, if it ran until the host went down. This matters only with
    /// `never`, because the other values of `when` include it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_boot: bool,
}

impl Default for Restart {
    fn default() -> Self {
        Self {
            when: RestartWhen::Never,
            backoff_ms: 1_000,
            backoff_max_ms: 300_000,
            limit: None,
            after_boot: false,
        }
    }
}

impl Restart {
    /// A VM with this policy starts again when its host runs again, if it ran until the host went down.
    pub fn after_boot() -> Self {
        Self { after_boot: true, ..Self::default() }
    }

    /// Returns true if a VM with this policy starts again only after a boot of its host.
    pub fn is_only_after_boot(&self) -> bool {
        if self.when == RestartWhen::Never { self.after_boot } else { self.limit == Some(0) }
    }

    /// Returns true if all fields have their default values.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the pause in milliseconds before the next start, after `restarts` in a row.
    pub fn pause_ms(&self, restarts: u32) -> u64 {
        let doubled = 1u64.checked_shl(restarts).and_then(|factor| self.backoff_ms.checked_mul(factor));
        doubled.unwrap_or(u64::MAX).min(self.backoff_max_ms)
    }
}

/// When a VM that ended is started again. A VM whose guest has rebooted always is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum RestartWhen {
    /// Only when a user starts it.
    #[default]
    Never,
    /// When it failed, or its workload ended with a code other than 0. Also when its host runs again, if the
    /// VM ran until the host went down.
    OnFailure,
    /// However it ended.
    Always,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(RestartWhen);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit() {
        let restart = Restart::default();
        assert_eq!(
            (restart.pause_ms(0), restart.pause_ms(3), restart.pause_ms(200)),
            (1_000, 8_000, 300_000)
        );
    }
}
