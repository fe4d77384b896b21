//! Retries by the policy in [`blixard_api::retry`], and circuit breakers, for calls to other nodes and to
//! external services.
//!
//! Raft, heartbeats and leases use neither: their timing decides about safety and failover.
//!
//! A caller asks [`Breakers::admit`], makes its call with [`Retry::run`], and reports one result for all
//! tries to the [`Attempt`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::retry::Policy;
use blixard_util::locks::ignore_poison;
use tokio::time::Instant;

/// Most breakers. Users choose the names of registries.
const BREAKERS_MAX: usize = 8192;
/// A breaker refuses nothing once it has been half open for so many times `open-ms`.
const HALF_OPEN_PERIODS: u32 = 10;

blixard_daemon::table! {
    /// The table `[retry]`: how calls are repeated.
    pub struct Retry {
        /// Tries of a call that is safe to repeat, including the first one.
        tries = 3, 1..=10;
        /// Longest pause after the first try. It doubles with each further try.
        first_pause_ms = 100, 1..=60_000;
        /// Longest pause between any two tries.
        longest_pause_ms = 5000, 1..=600_000;
    }
}

blixard_daemon::table! {
    /// The table `[breaker]`: when calls to a node or a service are refused at once.
    pub struct BreakerSettings {
        /// Failed calls in a row after which the breaker of a node or a service opens; 0 never opens it.
        failures = 5, 0..=1000;
        /// Time for which an open breaker refuses calls, before it lets one through.
        open_ms = 1000, 10..=600_000;
    }
}

impl Retry {
    /// Calls `call` until it succeeds, fails for good, or no try is left. `is_transient` must be true only
    /// for errors after which it is safe to call again.
    ///
    /// # Errors
    /// That of the last try.
    pub async fn run<T, E, F: Future<Output = Result<T, E>>>(
        self,
        call: impl FnMut() -> F,
        is_transient: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        self.run_seeded(rand::random(), call, is_transient).await
    }

    /// Like [`Self::run`], for code that the simulation runs: the pauses follow from `seed`.
    ///
    /// # Errors
    /// That of the last try.
    pub async fn run_seeded<T, E, F: Future<Output = Result<T, E>>>(
        self,
        seed: u64,
        mut call: impl FnMut() -> F,
        is_transient: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let mut tried = 0;
        loop {
            tried += 1;
            match call().await {
                Err(error) if tried < self.tries && is_transient(&error) => {}
                result => return result,
            }
            tokio::time::sleep(self.policy().pause(tried, seed)).await;
        }
    }

    /// The lengths of the pauses.
    pub fn policy(self) -> Policy {
        Policy { first_pause_ms: self.first_pause_ms, longest_pause_ms: self.longest_pause_ms }
    }
}

/// What a breaker does with calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BreakerState {
    /// It lets all through.
    Closed,
    /// It refuses all.
    Open,
    /// It lets one through, whose result closes or opens it.
    HalfOpen,
}

impl BreakerState {
    /// All states.
    pub const ALL: [Self; 3] = [Self::Closed, Self::Open, Self::HalfOpen];

    /// Its name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::HalfOpen => "half_open",
        }
    }
}

/// A call was not made, because its breaker is open.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{last} (not tried again yet, after {failures} failures in a row)")]
pub struct Open {
    failures: u32,
    last: String,
}

/// The kind of a target, such as `peer` or `registry`, and its name.
type Target = (&'static str, String);

#[derive(Debug, Default)]
struct Breaker {
    failures: u32,
    last: String,
    open_until: Option<Instant>,
    /// When the call of a half-open breaker began, while it is under way.
    trial_began: Option<Instant>,
}

impl Breaker {
    fn state(&self) -> BreakerState {
        match self.open_until {
            None => BreakerState::Closed,
            Some(end) if Instant::now() < end => BreakerState::Open,
            Some(_) => BreakerState::HalfOpen,
        }
    }
}

/// One circuit breaker for each target. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Breakers(Arc<Mutex<BTreeMap<Target, Breaker>>>);

/// A call that its breaker has let through. If it is dropped without a result, it does not count.
#[derive(Debug)]
#[must_use]
pub struct Attempt {
    breakers: Breakers,
    target: Target,
    settings: BreakerSettings,
    is_trial: bool,
}

impl Breakers {
    /// Asks whether this target may be called now.
    ///
    /// # Errors
    /// Its breaker is open.
    pub fn admit(&self, kind: &'static str, name: &str, settings: BreakerSettings) -> Result<Attempt, Open> {
        let target = (kind, name.to_owned());
        let mut all = ignore_poison(self.0.lock());
        if all.len() >= BREAKERS_MAX && !all.contains_key(&target) {
            // The target of a forgotten breaker is only called a few times more.
            all.clear();
        }
        let breaker = all.entry(target.clone()).or_default();
        let period = Duration::from_millis(settings.open_ms.into());
        let is_outdated = breaker.open_until.is_some_and(|end| end.elapsed() >= period * HALF_OPEN_PERIODS);
        let is_trying = breaker.trial_began.is_some_and(|began| began.elapsed() < period);
        let is_trial = match breaker.state() {
            BreakerState::Closed => false,
            BreakerState::HalfOpen if !is_trying => true,
            _ if settings.failures == 0 || is_outdated => false,
            _ => return Err(Open { failures: breaker.failures, last: breaker.last.clone() }),
        };
        if is_trial {
            breaker.trial_began = Some(Instant::now());
        }
        Ok(Attempt { breakers: self.clone(), target, settings, is_trial })
    }

    /// Lets a call through that [`Self::admit`] has refused, for a caller that has no other target left.
    pub fn bypass(&self, kind: &'static str, name: &str, settings: BreakerSettings) -> Attempt {
        Attempt { breakers: self.clone(), target: (kind, name.to_owned()), settings, is_trial: false }
    }

    /// Kind, name and state of each target that was called.
    pub fn states(&self) -> Vec<(&'static str, String, BreakerState)> {
        let all = ignore_poison(self.0.lock());
        all.iter().map(|((kind, name), breaker)| (*kind, name.clone(), breaker.state())).collect()
    }
}

impl Attempt {
    /// The target has replied, even if it refused the request.
    pub fn succeeded(self) {
        self.change(|breaker| {
            if std::mem::take(breaker).open_until.is_some() {
                tracing::info!(kind = self.target.0, name = self.target.1, "a circuit breaker closes");
            }
        });
    }

    /// The target is not available. Callers that are refused get this reason.
    pub fn failed(self, reason: &impl ToString) {
        self.change(|breaker| {
            (breaker.failures, breaker.last) = (breaker.failures.saturating_add(1), reason.to_string());
            if self.settings.failures == 0 || breaker.failures < self.settings.failures {
                breaker.open_until = None;
                return;
            }
            let end = Instant::now() + Duration::from_millis(self.settings.open_ms.into());
            if breaker.open_until.replace(end).is_none() {
                tracing::warn!(kind = self.target.0, name = self.target.1, "a circuit breaker opens");
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut Breaker)) {
        if let Some(breaker) = ignore_poison(self.breakers.0.lock()).get_mut(&self.target) {
            change(breaker);
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if self.is_trial {
            self.change(|breaker| breaker.trial_began = None);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn nodes_and_clients_have_the_same_policy_by_default() {
        assert_eq!(Retry::default().policy(), Policy::default());
    }

    #[test]
    fn pauses_double_up_to_the_longest_one_and_differ_between_callers() {
        for (tried, longest) in [(1, 100), (2, 200), (3, 400), (7, 5000), (u32::MAX, 5000)] {
            let pauses: BTreeSet<_> =
                (0..100).map(|seed| Retry::default().policy().pause(tried, seed).as_millis()).collect();
            assert!(pauses.len() > 20 && pauses.iter().all(|ms| (longest / 2..=longest).contains(ms)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_transient_errors_are_tried_again_and_at_most_three_times_in_all() {
        let tries = async |results: &[Result<(), bool>]| {
            let mut left = results.iter().copied();
            let call = || std::future::ready(left.next().unwrap());
            let result = Retry::default().run(call, |is_transient| *is_transient).await;
            (result, results.len() - left.count())
        };
        assert_eq!(tries(&[Err(true); 5]).await, (Err(true), 3));
        assert_eq!(tries(&[Err(true), Ok(()), Ok(())]).await, (Ok(()), 2));
        assert_eq!(tries(&[Err(false), Ok(())]).await, (Err(false), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn neither_a_slow_trial_nor_an_old_failure_keeps_calls_away() {
        let (breakers, settings) = (Breakers::default(), BreakerSettings { failures: 1, open_ms: 100 });
        let admit = || breakers.admit("peer", "a", settings);
        admit().unwrap().failed(&"away");
        tokio::time::advance(Duration::from_millis(100)).await;
        let _slow = admit().unwrap();
        tokio::time::advance(Duration::from_millis(100)).await;
        let _next = admit().unwrap();
        assert!(admit().is_err());
        tokio::time::advance(Duration::from_secs(1)).await;
        let _late = admit().unwrap();
        assert!(admit().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_breaker_opens_after_failures_in_a_row_and_one_trial_closes_it() {
        let (breakers, settings) = (Breakers::default(), BreakerSettings { failures: 2, open_ms: 100 });
        let admit = || breakers.admit("peer", "a", settings);
        let state = || breakers.states()[0].2;
        admit().unwrap().failed(&"away");
        admit().unwrap().succeeded();
        admit().unwrap().failed(&"away");
        assert_eq!(state(), BreakerState::Closed);
        admit().unwrap().failed(&"away");
        assert_eq!(state(), BreakerState::Open);
        assert!(admit().unwrap_err().to_string().starts_with("away"));
        assert!(breakers.admit("peer", "b", settings).is_ok());

        tokio::time::advance(Duration::from_millis(100)).await;
        let cancelled = admit().unwrap();
        assert!(state() == BreakerState::HalfOpen && admit().is_err());
        drop(cancelled);
        admit().unwrap().failed(&"still away");
        assert_eq!(state(), BreakerState::Open);

        tokio::time::advance(Duration::from_millis(100)).await;
        admit().unwrap().succeeded();
        assert_eq!(state(), BreakerState::Closed);
    }
}
