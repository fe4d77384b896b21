//! The newest report of the agent, which is put together from its changes. Pure.

use std::sync::Arc;
use std::time::Instant;

use blixard_agent_api::{HostReport, ReportChange, VmReport};
use blixard_api::VmId;

/// The newest report. Do not hold a copy while waiting: the next change would have to clone all VMs.
#[derive(Debug, Clone)]
pub struct Seen {
    /// The report. Its VMs are sorted by id.
    pub report: Arc<HostReport>,
    /// When it arrived.
    pub at: Instant,
    /// Counts the reports that this process has seen, from 1.
    pub number: u64,
    /// For each VM of the report, the number of the last report that listed it.
    listed: Arc<Vec<u64>>,
}

impl Seen {
    /// What the report says about a VM.
    pub fn vm(&self, id: VmId) -> Option<&VmReport> {
        vm_in(&self.report, id)
    }

    /// The VMs that may have changed since the report with this number.
    pub fn changed_since(&self, number: u64) -> impl Iterator<Item = &VmReport> {
        self.report.vms.iter().zip(self.listed.iter()).filter(move |(_, at)| **at > number).map(|(vm, _)| vm)
    }

    /// Age of the report in milliseconds.
    pub fn age_ms(&self) -> u64 {
        u64::try_from(self.at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Takes in what has arrived, unless it is older than `newest` or does not follow from it.
    pub(super) fn update(newest: &mut Option<Self>, change: ReportChange, at: Instant) {
        let ReportChange { since, mut report, gone } = change;
        let number = newest.as_ref().map_or(0, |seen| seen.number) + 1;
        let known = newest.as_mut().filter(|seen| seen.report.agent_instance == report.agent_instance);
        match (known, since) {
            (Some(seen), _) if seen.report.revision > report.revision => {}
            (_, None) => {
                report.vms.sort_by_key(|vm| vm.vm);
                let listed = Arc::new(vec![number; report.vms.len()]);
                *newest = Some(Self { report: Arc::new(report), at, number, listed });
            }
            (Some(seen), Some(since)) if since <= seen.report.revision => {
                let (whole, listed) = (Arc::make_mut(&mut seen.report), Arc::make_mut(&mut seen.listed));
                let changed = std::mem::replace(&mut report.vms, std::mem::take(&mut whole.vms));
                *whole = report;
                if !gone.is_empty() {
                    let mut vms = whole.vms.iter();
                    listed.retain(|_| vms.next().is_some_and(|vm| !gone.contains(&vm.vm)));
                    whole.vms.retain(|vm| !gone.contains(&vm.vm));
                }
                for vm in changed {
                    let places = match whole.vms.binary_search_by_key(&vm.vm, |it| it.vm) {
                        Ok(place) => place..place + 1,
                        Err(place) => place..place,
                    };
                    listed.splice(places.clone(), [number]);
                    whole.vms.splice(places, [vm]);
                }
                (seen.at, seen.number) = (at, number);
            }
            (_, Some(_)) => {}
        }
    }
}

/// What a report whose VMs are sorted says about one of them.
pub(super) fn vm_in(report: &HostReport, id: VmId) -> Option<&VmReport> {
    report.vms.get(report.vms.binary_search_by_key(&id, |vm| vm.vm).ok()?)
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::Start;

    use super::*;

    fn change(since: Option<u64>, revision: u64, vms: &[u128], gone: &[u128]) -> ReportChange {
        let vm = |id: &u128| {
            let vm =
                serde_json::json!({ "vm": VmId::from_u128(*id), "epoch": 1, "start": 0, "phase": "running" });
            VmReport { start: Start(revision), ..serde_json::from_value(vm).unwrap() }
        };
        let report = HostReport { revision, vms: vms.iter().map(vm).collect(), ..HostReport::default() };
        ReportChange { since, report, gone: gone.iter().copied().map(VmId::from_u128).collect() }
    }

    #[test]
    fn changes_that_arrive_in_any_order_lead_to_the_newest_report() {
        let mut newest = None;
        for change in [
            change(Some(1), 2, &[9], &[]),
            change(None, 3, &[5, 1, 3], &[]),
            change(Some(4), 9, &[8], &[]),
            change(Some(2), 5, &[2, 5], &[1, 7]),
            change(Some(3), 4, &[1], &[]),
            change(None, 4, &[1], &[]),
        ] {
            Seen::update(&mut newest, change, Instant::now());
        }
        let seen = newest.unwrap();
        let since =
            |number| seen.changed_since(number).map(|it| (it.vm.to_u128(), it.start.0)).collect::<Vec<_>>();
        assert_eq!(
            (since(0), since(1), since(2)),
            (vec![(2, 5), (3, 3), (5, 5)], vec![(2, 5), (5, 5)], vec![])
        );
    }
}
