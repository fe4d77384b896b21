//! Waits for nodes that have just started. They may have room for what no other node takes.

use std::time::Duration;

use tokio::time::Instant;

use super::{Api, Failure};
use crate::scheduler::{Explanation, Reason};
use crate::watch;

/// Longest wait for nodes that have not reported their capacity.
const REPORT_MAX: Duration = Duration::from_secs(3);

/// The wait of one request. It begins before the first look at the state, so that it misses no report.
pub(super) struct Reports<'a> {
    api: &'a Api,
    revisions: watch::Receiver<u64>,
    end: Instant,
}

impl<'a> Reports<'a> {
    pub(super) fn new(api: &'a Api) -> Self {
        let mut revisions = api.consensus.replica().revisions();
        revisions.mark_unchanged();
        Self { api, revisions, end: Instant::now() + REPORT_MAX }
    }

    /// Whether the scheduler should be asked again after this refusal.
    ///
    /// # Errors
    /// 503 if this node stops.
    pub(super) async fn may_change(&mut self, why: &Explanation) -> Result<bool, Failure> {
        if !why.refused.contains_key(&Reason::UnknownCapacity) {
            return Ok(false);
        }
        let stopping = || Failure::unavailable("this node is stopping");
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(self.end) => Ok(false),
            changed = self.revisions.changed() => changed.map(|()| true).map_err(|_| stopping()),
            () = self.api.stop.cancelled() => Err(stopping()),
        }
    }
}
