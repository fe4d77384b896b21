//! Which snapshots and clones have missed their moment. A later copy would have newer data than its user
//! expects. Pure.

use std::collections::BTreeMap;

use blixard_vmm_api::VmId;

const LATE: &str = "the agent or node of its host was away, or the clocks of the hosts differ";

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
