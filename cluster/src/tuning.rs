//! The settings of a node that change without a restart.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use blixard_daemon::table;
use serde::Deserialize;

pub use crate::raft::settings::Retention;
use crate::raft::settings::Waits;
use crate::resilience::{BreakerSettings, Retry};
use crate::watch;

table! {
    /// The table `[limits]`.
    pub struct Limits {
        /// Connections at once to each socket of the API, without long-lived ones; further ones wait. One
        /// address may have half of them at the TLS port.
        connections = 1024, 4..=65_536;
        /// Connections to each socket that last longer than 2 s, such as those of `logs -f`.
        long_connections = 8192, 1..=1_000_000;
        /// Largest JSON body of a request. Uploads are not limited by this.
        body_bytes = 1_048_576, 1024..=1_048_576;
        /// Size of all distinct images and kernels of the cluster, beyond which this node refuses imports and
        /// pulls; 0 is without limit.
        images_mib = 0, 0..=1_000_000_000;
    }
}

table! {
    /// The table `[timeouts]`.
    pub struct Timeouts {
        /// Time in which the head of a request must arrive. Idle connections are closed after it.
        read_head_ms = 10_000, 100..=3_600_000;
        /// Time in which a JSON body must arrive.
        read_body_ms = 30_000, 100..=3_600_000;
        /// Time for which a client may take no byte of an answer, before its connection is closed; 0 is
        /// without limit, as `logs` with a pager needs it.
        write_ms = 0, 0..=86_400_000;
        /// Time until the answer to any request begins, also to waits, pulls and uploads; 0 leaves each
        /// kind of request its own limit.
        total_ms = 0, 0..=86_400_000;
        /// Time for all tries to connect to another node, to forward a request.
        connect_ms = 5000, 100..=600_000;
        /// Time until another node begins its answer to a forwarded request.
        request_ms = 30_000, 100..=3_600_000;
        /// Time for which a write or a consistent read waits for a leader.
        leader_ms = 3000, 1000..=10_000;
        /// Time for which a write or a consistent read waits for the leader's answer, and then until this
        /// node has applied the result.
        answer_ms = 10_000, 2000..=20_000;
        /// Time for the TLS handshake of a client or of another node.
        handshake_ms = 5000, 2000..=60_000;
        /// Time for which a VM that moves from this node may be paused while its rest is copied. After it the
        /// move fails, and the VM continues here.
        move_pause_ms = 5000, 500..=600_000;
    }
}

table! {
    /// The numbers of the table `[rate-limits]`.
    pub struct RateLimits {
        /// Requests per second with one token, or of one user whom `socket-access` limits; 0 is without
        /// limit.
        per_token = 0, 0..=1_000_000;
        /// Requests per second of all of these to one project; 0 is without limit.
        per_project = 0, 0..=1_000_000;
        /// The requests of so many seconds may come at once.
        burst_seconds = 5, 1..=3600;
    }
}

/// The allowed values in `rate-limits.per-action`.
pub const ACTION_RATES: RangeInclusive<f64> = 0.001..=1_000_000.0;

/// The table `[rate-limits]`: its [`RateLimits`], and the rates of actions.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct RateSettings {
    per_token: u32,
    per_project: u32,
    burst_seconds: u32,
    /// Requests per second of one caller, by the name of their action.
    pub per_action: BTreeMap<String, f64>,
}

impl Default for RateSettings {
    fn default() -> Self {
        let RateLimits { per_token, per_project, burst_seconds } = RateLimits::default();
        Self { per_token, per_project, burst_seconds, per_action: BTreeMap::new() }
    }
}

impl RateSettings {
    /// Its numbers.
    pub fn numbers(&self) -> RateLimits {
        RateLimits {
            per_token: self.per_token,
            per_project: self.per_project,
            burst_seconds: self.burst_seconds,
        }
    }
}

/// The settings that a reload changes.
#[derive(Debug, Clone, Default)]
pub struct Tuning {
    /// Name servers for guests. Empty: those of the host.
    pub resolvers: Vec<IpAddr>,
    /// Limits of the API.
    pub limits: Limits,
    /// Timeouts of the API.
    pub timeouts: Timeouts,
    /// Limits of callers and projects.
    pub rate_limits: RateLimits,
    /// See [`RateSettings::per_action`].
    pub action_rates: BTreeMap<String, f64>,
    /// What is kept.
    pub retention: Retention,
    /// How calls are repeated.
    pub retry: Retry,
    /// When calls are refused at once.
    pub breaker: BreakerSettings,
    /// How images are pulled.
    pub registries: blixard_registry::Settings,
    /// The timeouts of hooks by their names, once a reload has set them.
    pub hook_timeouts_ms: BTreeMap<String, u64>,
}

/// The [`Tuning`] in effect. Clones share it.
#[derive(Debug, Clone)]
pub struct Live {
    all: watch::Sender<Arc<Tuning>>,
    waits: Waits,
}

impl Default for Live {
    fn default() -> Self {
        Self::new(Tuning::default())
    }
}

impl Live {
    /// Begins with these settings.
    pub fn new(tuning: Tuning) -> Self {
        let waits = Waits::default();
        waits.set(tuning.timeouts.leader_ms, tuning.timeouts.answer_ms);
        Self { waits, all: watch::Sender::new(Arc::new(tuning)) }
    }

    /// The settings now.
    pub fn get(&self) -> Arc<Tuning> {
        Arc::clone(&self.all.borrow())
    }

    /// The timeouts of consensus. They follow each reload.
    pub fn waits(&self) -> Waits {
        self.waits.clone()
    }

    /// Replaces the settings.
    pub fn set(&self, tuning: Arc<Tuning>) {
        self.waits.set(tuning.timeouts.leader_ms, tuning.timeouts.answer_ms);
        self.all.send_replace(tuning);
    }

    /// A receiver that is notified of each reload.
    pub fn changes(&self) -> watch::Receiver<Arc<Tuning>> {
        self.all.subscribe()
    }
}

/// A setting in milliseconds.
pub fn ms(milliseconds: u32) -> Duration {
    Duration::from_millis(milliseconds.into())
}

/// A setting that counts something in memory.
pub fn count(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consensus_has_the_default_timeouts_of_the_settings_and_follows_a_reload() {
        let times = |waits: &Waits| (waits.leader_time(), waits.answer_time());
        let live = Live::default();
        let waits = live.waits();
        assert_eq!(times(&waits), times(&Waits::default()));
        let timeouts = Timeouts { leader_ms: 1000, answer_ms: 2000, ..Timeouts::default() };
        live.set(Arc::new(Tuning { timeouts, ..Tuning::default() }));
        assert_eq!(times(&waits), (ms(1000), ms(2000)));
    }
}
