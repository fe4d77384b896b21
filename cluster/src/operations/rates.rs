//! Rate limits for each token, each project, and each action of a token. Each node counts for itself.
//!
//! The limits apply after the permission check, so that nobody uses up the limit of a foreign project. Users
//! of the host with all rights have none, so that an operator can always act.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_api::ProjectStr;
use blixard_policy::Action;
use blixard_util::locks::ignore_poison;
use tokio::time::Instant;

use super::authz::{Caller, Sender};
use super::{Api, Failure};
use crate::tuning::RateLimits;

/// Most callers and projects that are counted at once.
const COUNTED_MAX: usize = 16_384;

/// What a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Token,
    Project,
    /// One caller, and the action with this name.
    Action(&'static str),
}

/// What callers and projects have used of their limits.
#[derive(Debug, Default)]
pub struct Rates {
    /// When each of them has its whole burst again (the generic cell rate algorithm).
    rested: Mutex<BTreeMap<(Scope, String), Instant>>,
    of_tokens: AtomicU64,
    of_projects: AtomicU64,
    of_actions: AtomicU64,
}

impl Rates {
    /// How many requests were refused, by the kind of limit.
    pub fn refused(&self) -> [(&'static str, u64); 3] {
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        [
            ("token", count(&self.of_tokens)),
            ("project", count(&self.of_projects)),
            ("action", count(&self.of_actions)),
        ]
    }

    /// Counts a request for all its limits, or for none. `actions` have rates of their own. The error has
    /// the limit that is reached, and the time until it allows a request.
    fn take(
        &self,
        limits: RateLimits,
        user: &str,
        project: Option<&ProjectStr>,
        actions: impl IntoIterator<Item = (&'static str, f64)>,
        now: Instant,
    ) -> Result<(), (Scope, Duration)> {
        let of_actions = actions
            .into_iter()
            .map(|(action, rate)| (Scope::Action(action), Some(user), rate, &self.of_actions));
        let mut rested = ignore_poison(self.rested.lock());
        let mut taken = Vec::new();
        for (scope, name, rate, refused) in of_actions.chain([
            (Scope::Token, Some(user), f64::from(limits.per_token), &self.of_tokens),
            (
                Scope::Project,
                project.map(ProjectStr::as_str),
                f64::from(limits.per_project),
                &self.of_projects,
            ),
        ]) {
            let Some((name, cost)) = name.zip(cost(rate)) else { continue };
            // A rate below one request in the burst still allows one.
            let burst = Duration::from_secs(limits.burst_seconds.into()).max(cost);
            let key = (scope, name.to_owned());
            // The burst may have been longer before a reload.
            let before = rested.get_mut(&key).map_or(now, |at| {
                *at = (*at).clamp(now, now + burst);
                *at
            });
            let wait = (before + cost).duration_since(now).saturating_sub(burst);
            if !wait.is_zero() {
                refused.fetch_add(1, Ordering::Relaxed);
                return Err((scope, wait));
            }
            taken.push((key, before + cost));
        }
        if rested.len() >= COUNTED_MAX {
            // Forget the half of the callers that have used least, so that this is seldom needed.
            let mut times: Vec<Instant> = rested.values().copied().collect();
            let middle = *times.select_nth_unstable(COUNTED_MAX / 2).1;
            rested.retain(|_, at| *at > middle);
        }
        rested.extend(taken);
        Ok(())
    }
}

/// The time that one request takes of a rate, unless that is 0. It is rounded down, so that a burst is whole.
fn cost(rate: f64) -> Option<Duration> {
    Some(Duration::try_from_secs_f64(1000.0 / rate).ok()? / 1000)
}

/// Refuses a request beyond a limit with 429. `project` is the one that the permission check has seen.
pub(crate) fn limit(api: &Api, sender: &Sender, project: &ProjectStr, action: Action) -> Result<(), Failure> {
    let tuning = api.controls.tuning.get();
    let limits = tuning.rate_limits;
    // As in a policy that forbids, the action for the cluster also covers that for a project.
    let names = [Some(action), action.of_cluster()].into_iter().flatten().map(Action::name);
    let actions = Vec::from_iter(names.filter_map(|name| Some((name, *tuning.action_rates.get(name)?))));
    let is_free = matches!(sender.caller, Caller::Host | Caller::Applicant);
    if is_free || (limits.per_token == 0 && limits.per_project == 0 && actions.is_empty()) {
        return Ok(());
    }
    let project = blixard_api::check_name(project, false).is_ok().then_some(project);
    let user = sender.caller.label(sender.uid).to_string();
    let Err((scope, wait)) = api.controls.rates.take(limits, &user, project, actions, Instant::now()) else {
        return Ok(());
    };
    let (who, rate, setting) = match scope {
        Scope::Token => (user, limits.per_token.into(), "per-token"),
        Scope::Action(name) => {
            (format!("{name} by {user}"), tuning.action_rates.get(name).copied().unwrap_or(0.0), "per-action")
        }
        Scope::Project => {
            (format!("project {}", project.unwrap_or_default()), limits.per_project.into(), "per-project")
        }
    };
    let seconds = u32::try_from(wait.as_millis().div_ceil(1000)).unwrap_or(u32::MAX).max(1);
    Err(Failure::too_many_requests(format!("the limit of {rate} requests per second for {who} is reached"))
        .suggest(format!("try again in {seconds} s, or ask an operator to raise rate-limits.{setting}"))
        .retry_after(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_allowed_and_then_the_rate_and_refused_requests_cost_nothing() {
        let (rates, now) = (Rates::default(), Instant::now());
        let limits = RateLimits { per_token: 10, per_project: 15, burst_seconds: 2 };
        let allowed = |user, project, at| {
            (0..100).filter(|_| rates.take(limits, user, project, None, at).is_ok()).count()
        };
        assert_eq!(allowed("a", Some(ProjectStr::new("web")), now), 20);
        assert_eq!(rates.take(limits, "a", None, None, now), Err((Scope::Token, Duration::from_millis(100))));
        assert_eq!(allowed("b", Some(ProjectStr::new("web")), now), 10, "the project allows 30");
        assert_eq!(allowed("b", Some(ProjectStr::new("other")), now), 10);
        assert_eq!(allowed("a", Some(ProjectStr::new("web")), now + Duration::from_secs(1)), 10);
        assert_eq!(allowed("a", None, now + Duration::from_secs(3600)), 20);
    }

    #[test]
    fn each_caller_has_the_rate_of_an_action_even_if_that_is_below_the_burst() {
        let (rates, now) = (Rates::default(), Instant::now());
        let limits = RateLimits { per_token: 6, per_project: 0, burst_seconds: 5 };
        let (pull, create) = (Some(("image:pull", 0.1)), Some(("vm:create", 3.0)));
        let allowed = |user, action: Option<(&'static str, f64)>, at| {
            (0..100).filter(|_| rates.take(limits, user, None, action, at).is_ok()).count()
        };
        assert_eq!([pull, create, None].map(|action| allowed("a", action, now)), [1, 15, 14]);
        assert_eq!(allowed("b", pull, now), 1);
        let later = |seconds| allowed("a", pull, now + Duration::from_secs(seconds));
        assert_eq!([9, 10, 3600].map(later), [0, 1, 1]);
    }

    #[test]
    fn many_names_take_bounded_memory_and_do_not_free_a_busy_caller() {
        let (rates, now) = (Rates::default(), Instant::now());
        let limits = RateLimits { per_token: 1, per_project: 0, burst_seconds: 2 };
        let take = |user: &str| rates.take(limits, user, None, None, now).is_ok();
        assert!(take("busy") && take("busy"));
        assert!((0..2 * COUNTED_MAX).all(|number| take(&number.to_string())));
        assert!(rates.rested.lock().unwrap().len() <= COUNTED_MAX && !take("busy"));
    }
}
