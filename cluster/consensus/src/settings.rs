//! The settings of a member that change while it runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use blixard_daemon::table;

table! {
    /// The table `[retention]`.
    pub struct Retention {
        /// Newest events that the node keeps for `blixard events`.
        events = 16_384, 16..=262_144;
        /// Days for which the node keeps the lines of the audit log.
        audit_days = 365, 1..=36_500;
        /// Size of the files of the audit log; the oldest are removed first.
        audit_mib = 1024, 16..=1_048_576;
        /// 1: the node keeps all audit lines for their days, and refuses changes and sessions while their
        /// files are full or cannot be written.
        audit_strict = 0, 0..=1;
    }
}

impl Retention {
    /// Whether `audit-strict` is on.
    pub fn is_strict(self) -> bool {
        self.audit_strict != 0
    }
}

/// How long writes and consistent reads wait. Clones share the times. Each write reads them, so they have no
/// lock.
#[derive(Debug, Clone)]
pub struct Waits {
    leader_ms: Arc<AtomicU32>,
    answer_ms: Arc<AtomicU32>,
}

impl Default for Waits {
    fn default() -> Self {
        Self { leader_ms: Arc::new(3000.into()), answer_ms: Arc::new(10_000.into()) }
    }
}

impl Waits {
    /// The longest wait for a leader.
    pub fn leader_time(&self) -> Duration {
        Duration::from_millis(self.leader_ms.load(Ordering::Relaxed).into())
    }

    /// The longest wait for the leader's answer, and then until this member has applied the result.
    pub fn answer_time(&self) -> Duration {
        Duration::from_millis(self.answer_ms.load(Ordering::Relaxed).into())
    }

    /// Replaces both times.
    pub fn set(&self, leader_ms: u32, answer_ms: u32) {
        self.leader_ms.store(leader_ms, Ordering::Relaxed);
        self.answer_ms.store(answer_ms, Ordering::Relaxed);
    }
}
