//! Ends an import early if its image cannot fit into a quota. The state makes the exact check.

use blixard_images::{ImportError, LimitReached, Limits};

use super::ImportFailure;
use crate::errors::chain;

/// How much larger than its image a source may be. It has headers, and files that later layers replace.
const FACTOR: u64 = 4;
const EXTRA_BYTES: u64 = 16 << 20;

/// What the cluster allows an image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Room {
    /// The bytes that a quota leaves, if there is a quota.
    pub bytes: Option<u64>,
}

impl Room {
    fn bytes_max(self) -> u64 {
        self.bytes.map_or(u64::MAX, |room| room.saturating_mul(FACTOR).saturating_add(EXTRA_BYTES))
    }

    /// Checks the announced size of a source.
    ///
    /// # Errors
    /// [`ImportFailure::OverQuota`].
    pub fn check(self, bytes: u64) -> Result<(), ImportFailure> {
        match self.bytes {
            Some(room) if room == 0 || bytes > self.bytes_max() => Err(ImportFailure::OverQuota(room)),
            _ => Ok(()),
        }
    }

    pub(super) fn narrow(self, limits: Limits) -> Limits {
        Limits {
            source_bytes: limits.source_bytes.min(self.bytes_max()),
            expanded_bytes: limits.expanded_bytes.min(self.bytes_max()),
            image_bytes: limits.image_bytes.min(self.bytes_max()),
            ..limits
        }
    }

    /// Names the quota as the cause if an import has reached a limit of [`Self::narrow`].
    pub(super) fn explain(self, error: ImportError) -> ImportFailure {
        // The errors around a limit are transparent, so only the text shows it.
        let reached = LimitReached { what: "", limit: self.bytes_max() }.to_string();
        match self.bytes {
            Some(room) if chain(&error).contains(&reached) => ImportFailure::OverQuota(room),
            _ => ImportFailure::Image(error),
        }
    }
}
