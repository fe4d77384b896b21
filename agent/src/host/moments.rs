//! Which snapshots and clones have missed their moment. A later copy would have newer data than its user
//! expects. Pure.

use std::collections::BTreeMap;

use blixard_vmm_api::VmId;

const LATE: &str = "the agent or node of its host was away";
/// A longer pause between two leases means that the host was away, in milliseconds.
const AWAY_MS: u64 = 30_000;
/// How long after its return a host may get plans that have waited for it, in milliseconds.
const CATCH_UP_MS: u64 = 10_000;

/// The first and the last of the newest series of leases, in milliseconds of CLOCK_BOOTTIME. A node passes a
/// lease on only when it has applied the cluster's changes up to that lease.
#[derive(Debug, Default)]
pub struct Contact(Option<(u64, u64)>);

impl Contact {
    /// Notes that a lease has arrived.
    pub fn renew(&mut self, now_ms: u64) {
        self.0 = Some((self.since(now_ms).unwrap_or(now_ms), now_ms));
    }

    /// Whether a plan that arrives now cannot have waited for this host.
    pub fn is_steady(&self, now_ms: u64) -> bool {
        self.since(now_ms).is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= CATCH_UP_MS)
    }

    fn since(&self, now_ms: u64) -> Option<u64> {
        self.0.filter(|(_, last_ms)| now_ms.saturating_sub(*last_ms) <= AWAY_MS).map(|(first_ms, _)| first_ms)
    }
}

/// The copies in [`HostPlan::copy_by`](blixard_agent_api::HostPlan::copy_by), each with its failure.
#[derive(Debug, Default)]
pub struct Moments(BTreeMap<VmId, Option<String>>);

impl Moments {
    /// Takes over a new plan. Only the arrival counts, because a copy may have to wait for an earlier one.
    pub fn set_plan(&mut self, copy_by: &BTreeMap<VmId, u64>, now_ms: u64) {
        self.0.retain(|id, _| copy_by.contains_key(id));
        for (id, by_ms) in copy_by {
            self.0.entry(*id).or_insert_with(|| (now_ms > *by_ms).then(|| LATE.to_owned()));
        }
    }

    /// Notes that the new copies of the next plan are in time, whatever the clock of their proposer says.
    pub fn accept(&mut self, copy_by: &BTreeMap<VmId, u64>) {
        self.set_plan(copy_by, 0);
    }

    /// Notes that an attempt has failed. This has no effect on a copy whose original never changes.
    pub fn fail(&mut self, id: VmId, reason: &str) {
        if let Some(failure) = self.0.get_mut(&id) {
            *failure = Some(reason.to_owned());
        }
    }

    /// Why this copy must not be made any more.
    pub fn missed(&self, id: VmId) -> Option<String> {
        let reason = self.0.get(&id)?.as_ref()?;
        Some(format!("{reason}; it is not tried again, because it would get newer data"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_of_another_host_matters_only_after_an_absence() {
        let mut contact = Contact::default();
        let steady = [0, 10_000, 40_000, 70_001, 80_001].map(|now_ms| {
            contact.renew(now_ms);
            contact.is_steady(now_ms)
        });
        assert_eq!(steady, [false, true, true, false, true]);
        assert!(!contact.is_steady(120_000), "the plan may come before the next lease");

        let (mut moments, id) = (Moments::default(), VmId::from_u128(1));
        moments.accept(&[(id, 1)].into());
        moments.set_plan(&[(id, 1)].into(), 600_000);
        assert_eq!(moments.missed(id), None);
    }

    #[test]
    fn a_copy_that_arrives_late_or_fails_stays_failed_and_one_that_waits_does_not_fail() {
        let all @ [late, failed, waiting, of_snapshot] = [1, 2, 3, 4].map(VmId::from_u128);
        let mut moments = Moments::default();
        moments.set_plan(&[(late, 9), (failed, 10), (waiting, 10)].into(), 10);
        moments.fail(failed, "full");
        moments.fail(of_snapshot, "full");
        moments.set_plan(&[(late, 99), (failed, 99), (waiting, 10)].into(), 20);
        assert_eq!(all.map(|id| moments.missed(id).is_some()), [true, true, false, false]);
        moments.set_plan(&BTreeMap::new(), 20);
        assert_eq!(moments.missed(late), None);
    }
}
