//! What other programs have damaged. [`networks`] is pure. [`Damage`] notifies the agent, which repairs it,
//! because only the agent knows which nic belongs to which network.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;

use crate::firewall::NetworkRules;
use crate::interface::{Address, Link};

/// Compares the bridges with the rules for them. Returns the names of those that must be ensured again.
pub fn networks(
    links: &[Link],
    addresses: &[Address],
    rules: &BTreeMap<String, NetworkRules>,
) -> BTreeSet<String> {
    let has =
        |link: &Link, gateway| addresses.iter().any(|a| a.index == link.index && a.subnet.gateway == gateway);
    let is_whole = |name: &str, rules: &NetworkRules| {
        let link = links.iter().find(|link| link.name == name && link.is_up && link.group == rules.group);
        link.is_some_and(|link| rules.gateways.iter().all(|gateway| has(link, *gateway)))
    };
    rules.iter().filter(|(name, rules)| !is_whole(name, rules)).map(|(name, _)| name.clone()).collect()
}

/// A wait ends when this many newer ones have begun. So requests of agents that have ended do not occupy all
/// connections, and a second agent does not end the wait of the first one.
const NEWER_MAX: u64 = 4;

/// A mark that changes with each damage, and the requests that wait for a change.
#[derive(Debug)]
pub struct Damage {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    mark: u64,
    /// Number of the newest wait.
    newest: u64,
}

impl Default for Damage {
    /// The first mark is random, so that a client of an earlier netd sees a change.
    fn default() -> Self {
        let mark = RandomState::new().hash_one(0);
        Self { state: Mutex::new(State { mark, newest: 0 }), changed: Condvar::new() }
    }
}

impl Damage {
    /// Changes the mark, because something was damaged.
    pub fn report(&self) {
        let mut state = ignore_poison(self.state.lock());
        state.mark = state.mark.wrapping_add(1);
        self.changed.notify_all();
    }

    /// The current mark.
    pub fn mark(&self) -> u64 {
        ignore_poison(self.state.lock()).mark
    }

    /// Waits until the mark is not `seen`, at most for `limit` or until [`NEWER_MAX`] newer waits have begun.
    pub fn wait(&self, seen: Option<u64>, limit: Duration) {
        let until = Instant::now() + limit;
        let mut state = ignore_poison(self.state.lock());
        state.newest = state.newest.wrapping_add(1);
        let own = state.newest;
        self.changed.notify_all();
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let newer = state.newest.wrapping_sub(own);
            if Some(state.mark) != seen || newer >= NEWER_MAX || left.is_zero() {
                return;
            }
            state = ignore_poison(self.changed.wait_timeout(state, left)).0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_wait_ends_when_damage_is_reported_or_many_newer_ones_have_begun() {
        let damage = Arc::new(Damage::default());
        let first = damage.mark();
        let wait = |number| {
            let waiting = Arc::clone(&damage);
            let wait = std::thread::spawn(move || {
                waiting.wait(Some(first), Duration::from_secs(3600));
                waiting.mark()
            });
            while ignore_poison(damage.state.lock()).newest < number {
                std::thread::yield_now();
            }
            wait
        };
        let oldest = wait(1);
        let newer: Vec<_> = (2..=NEWER_MAX + 1).map(wait).collect();
        assert_eq!(oldest.join().unwrap(), first, "nothing was damaged yet");
        damage.report();
        newer.into_iter().for_each(|wait| assert_ne!(wait.join().unwrap(), first));
    }
}
