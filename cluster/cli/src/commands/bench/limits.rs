//! Finds the settings that keep a node from taking all VMs of a run, and the commands that raise them. Pure.

use blixard_api::cluster::NodeRoom;
use blixard_api::placement::NodePolicy;
use blixard_api::project::QuotaView;

use super::results::Guests;

/// The settings allow fewer VMs than the run needs.
#[derive(Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The number of VMs that they allow.
    pub fits: u64,
    /// The commands after which all fit.
    pub commands: String,
}

/// What limits the VMs of a run.
pub struct Limits<'a> {
    pub node: &'a str,
    pub policy: &'a NodePolicy,
    /// What the node may place. It is absent until the agent has reported.
    pub room: Option<&'a NodeRoom>,
    pub used: &'a NodeRoom,
    pub quota: Option<&'a QuotaView>,
}

impl Limits<'_> {
    /// What is short for `count` more VMs.
    pub fn shortage(&self, guests: &Guests, count: u64) -> Option<Shortage> {
        let (vcpus, memory, disk) = (u64::from(guests.vcpus), u64::from(guests.memory_mib), guests.disk_mib);
        let mut fits = count;
        // Returns the amount that all VMs need, if it is above the limit.
        let mut lacking = |limit: u64, used: u64, each: u64| {
            let possible = limit.saturating_sub(used).checked_div(each).filter(|it| *it < count)?;
            fits = fits.min(possible);
            Some(used.saturating_add(each.saturating_mul(count)))
        };
        let (mut of_node, mut of_quota) = (String::new(), String::new());
        if let Some(room) = self.room {
            let Self { policy, used, .. } = self;
            for (option, percent, room, used, each) in [
                ("cpu", policy.cpu_percent, room.cpu_milli, used.cpu_milli, vcpus * 1000),
                ("memory", policy.memory_percent, room.memory_mib, used.memory_mib, memory),
                ("disk", policy.disk_percent, room.disk_mib, used.disk_mib, disk),
            ] {
                // No factor helps a node without any room. The node's own refusal explains that.
                if let Some(needed) = lacking(room, used, each).filter(|_| room > 0) {
                    let percent = needed.saturating_mul(percent.into()).div_ceil(room);
                    of_node += &format!(" --overcommit-{option} {percent}");
                }
            }
        }
        if let Some(QuotaView { quota, used, .. }) = self.quota {
            for (option, unit, limit, used, each) in [
                ("vms", "", quota.vms, used.vms, 1),
                ("vcpus", "", quota.vcpus, used.vcpus, vcpus),
                ("memory", "M", quota.memory_mib, used.memory_mib, memory),
                ("disk", "M", quota.disk_mib, used.disk_mib, disk),
            ] {
                if let Some(needed) = limit.and_then(|limit| lacking(limit, used, each)) {
                    of_quota += &format!(" --{option} {needed}{unit}");
                }
            }
        }
        let commands = [
            (!of_node.is_empty()).then(|| format!("blixard node set {}{of_node}", self.node)),
            self.quota
                .filter(|_| !of_quota.is_empty())
                .map(|it| format!("blixard quota set -p {}{of_quota}", it.project)),
        ];
        let commands = commands.into_iter().flatten().collect::<Vec<_>>().join("; ");
        (!commands.is_empty()).then_some(Shortage { fits, commands })
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::project::{Quota, Usage};

    use super::*;
    use crate::commands::bench::results::tests::report;

    #[test]
    fn each_limit_that_is_too_low_is_raised_to_what_the_run_needs() {
        let (policy, guests) = (NodePolicy::default(), report().guests);
        let room = NodeRoom { cpu_milli: 200_000, memory_mib: 4096, disk_mib: 1 << 20 };
        let used = NodeRoom { cpu_milli: 1000, memory_mib: 1024, disk_mib: 0 };
        let limits = Limits { node: "n1", policy: &policy, room: Some(&room), used: &used, quota: None };
        assert_eq!(limits.shortage(&guests, 24), None);
        let commands = "blixard node set n1 --overcommit-cpu 20050 --overcommit-memory 1275";
        assert_eq!(limits.shortage(&guests, 400), Some(Shortage { fits: 24, commands: commands.into() }));

        let quota = QuotaView {
            project: "p".into(),
            quota: Quota { vms: Some(5), memory_mib: Some(512), vcpus: Some(99), disk_mib: None },
            used: Usage { vms: 1, ..Usage::default() },
            kept_mib: None,
            images_limit_mib: None,
            images_used_mib: None,
        };
        let commands = "blixard quota set -p p --vms 11 --memory 1280M".into();
        let limits = Limits { quota: Some(&quota), ..limits };
        assert_eq!(limits.shortage(&guests, 10), Some(Shortage { fits: 4, commands }));
    }
}
