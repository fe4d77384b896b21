//! The rules of one nic, and the addresses that its allowed names have had. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use blixard_vmm_api::outbound::{ADDRESSES_MAX, Admission, Outbound};

/// Most addresses that are remembered for a nic.
const LEARNED_MAX: usize = 4096;
/// Longest time for which an address is admitted.
const SECONDS_MAX: u32 = 24 * 3600;
/// Added to that time, so that repeated answers seldom change the packet filter.
const SLACK_SECONDS: u64 = 60;

/// An address from an answer. Established connections may use it for as long as it is remembered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Learned {
    /// The domains whose names had it.
    pub domains: BTreeSet<String>,
    /// Until when new connections may use it, in seconds of Unix time.
    pub until: u64,
    /// Whether [`Limits::expire`] has not seen that time yet.
    pub is_fresh: bool,
}

/// What a nic may reach. Methods return the addresses whose elements must be written again.
#[derive(Debug, Default)]
pub struct Limits {
    pub rules: Outbound,
    pub learned: BTreeMap<IpAddr, Learned>,
}

impl Limits {
    /// Replaces the rules, and forgets the addresses of names that are no longer allowed.
    pub fn set_rules(&mut self, rules: &Outbound) -> Vec<IpAddr> {
        self.rules = rules.clone();
        let all = self.learned.keys().copied().collect();
        self.learned.retain(|_, learned| {
            learned.domains.retain(|domain| rules.domain_of(domain).is_some());
            !learned.domains.is_empty()
        });
        all
    }

    /// Learns addresses. Without room, those that expire first are forgotten. `None` if no rule allows them.
    pub fn admit(&mut self, admission: &Admission, now: u64) -> Option<Vec<IpAddr>> {
        let domain = self.rules.domain_of(&admission.domain)?;
        let until = now.saturating_add(admission.seconds.min(SECONDS_MAX).into());
        let mut changed: BTreeSet<IpAddr> = admission.addresses.iter().copied().take(ADDRESSES_MAX).collect();
        for address in &changed {
            let learned = self.learned.entry(*address).or_default();
            learned.domains.insert(domain.to_owned());
            learned.is_fresh = true;
            if learned.until < until {
                learned.until = until.saturating_add(SLACK_SECONDS);
            }
        }
        let excess = self.learned.len().saturating_sub(LEARNED_MAX);
        if excess > 0 {
            let others = self.learned.iter().filter(|(address, _)| !changed.contains(address));
            let by_age: BTreeSet<_> = others.map(|(address, learned)| (learned.until, *address)).collect();
            for (_, address) in by_age.into_iter().take(excess) {
                self.learned.remove(&address);
                changed.insert(address);
            }
        }
        Some(changed.into_iter().collect())
    }

    /// Takes over an address that the nic has learned on another host, as far as its rules allow. Returns
    /// whether they do.
    pub fn adopt(&mut self, address: IpAddr, theirs: &Learned, now: u64) -> bool {
        let domains = theirs.domains.iter().filter_map(|domain| self.rules.domain_of(domain));
        let domains: Vec<String> = domains.map(str::to_owned).collect();
        if domains.is_empty() || (self.learned.len() >= LEARNED_MAX && !self.learned.contains_key(&address)) {
            return false;
        }
        let learned = self.learned.entry(address).or_default();
        let latest = now.saturating_add(u64::from(SECONDS_MAX) + SLACK_SECONDS);
        learned.domains.extend(domains);
        learned.until = learned.until.max(theirs.until.min(latest));
        learned.is_fresh |= theirs.is_fresh;
        true
    }

    /// Closes the addresses whose time is over for new connections.
    pub fn expire(&mut self, now: u64) -> Vec<IpAddr> {
        let mut expired = Vec::new();
        for (address, learned) in self.learned.iter_mut().filter(|(_, it)| it.is_fresh && it.until < now) {
            learned.is_fresh = false;
            expired.push(*address);
        }
        expired
    }
}
