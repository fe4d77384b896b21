//! Rates and shares, computed from the counters of two moments.

use std::collections::HashMap;

use blixard_api::VmId;
use blixard_api::stats::{NodeStats, StatsList, VmStats};
use serde::Serialize;

use crate::units::show_bytes;

/// Rates of a VM or host. A value is absent if the counter is unknown, or began again in between.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Rates {
    /// Processor time in percent of one processor.
    pub cpu_percent: Option<f64>,
    /// Bytes read from disks per second.
    pub read_per_s: Option<u64>,
    /// Bytes written to disks per second.
    pub written_per_s: Option<u64>,
    /// Bytes received over the network per second.
    pub received_per_s: Option<u64>,
    /// Bytes sent over the network per second.
    pub sent_per_s: Option<u64>,
}

/// Use of a VM, with its rates.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct VmUse {
    #[serde(flatten)]
    pub stats: VmStats,
    #[serde(flatten)]
    pub rates: Rates,
    /// Memory that the guest uses, in percent of what it may use.
    pub memory_percent: Option<f64>,
}

/// Use of a host, with its rates.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct NodeUse {
    #[serde(flatten)]
    pub stats: NodeStats,
    #[serde(flatten)]
    pub rates: Rates,
}

/// Counters of a VM or host: processor, read, written, received, sent.
type Counters = [Option<u64>; 5];

/// Growth of a counter per second. `None` if it was set back.
fn per_second(before: Option<u64>, now: Option<u64>, us: u64) -> Option<u64> {
    let grown = now?.checked_sub(before?)?;
    u64::try_from(u128::from(grown) * 1_000_000 / u128::from(us.max(1))).ok()
}

fn rates(before: Option<(u64, Counters)>, (now_us, now): (u64, Counters)) -> Rates {
    let Some((then_us, then)) = before else { return Rates::default() };
    let us = now_us.saturating_sub(then_us);
    if us == 0 {
        return Rates::default();
    }
    let [cpu, read, written, received, sent] = std::array::from_fn(|at| {
        per_second(then.get(at).copied().flatten(), now.get(at).copied().flatten(), us)
    });
    // A million microseconds per second are 100 %.
    let cpu_percent = cpu.map(|us| tenths(us / 1000));
    Rates {
        cpu_percent,
        read_per_s: read,
        written_per_s: written,
        received_per_s: received,
        sent_per_s: sent,
    }
}

/// A number of tenths.
fn tenths(count: u64) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX)) / 10.0
}

/// `part` of `whole` in percent, with one decimal.
pub fn percent(part: Option<u64>, whole: u64) -> Option<f64> {
    let part = u128::from(part?) * 1000 / u128::from(whole.max(1));
    Some(tenths(u64::try_from(part).unwrap_or(u64::MAX)))
}

fn of_vm(vm: &VmStats) -> (u64, Counters) {
    (vm.at_us, [vm.cpu_us, vm.read_bytes, vm.written_bytes, vm.received_bytes, vm.sent_bytes])
}

fn of_node(node: &NodeStats) -> (u64, Counters) {
    (node.at_us, [node.cpu_us, node.read_bytes, node.written_bytes, node.received_bytes, node.sent_bytes])
}

/// The VMs of `now` with their rates since `before`.
pub fn vms(before: &StatsList, now: &StatsList) -> Vec<VmUse> {
    let known: HashMap<(VmId, u64, &str), &VmStats> =
        before.vms.iter().map(|vm| ((vm.id, vm.start, vm.node.as_str()), vm)).collect();
    let used = now.vms.iter().map(|vm| VmUse {
        rates: rates(known.get(&(vm.id, vm.start, vm.node.as_str())).map(|vm| of_vm(vm)), of_vm(vm)),
        memory_percent: percent(vm.memory_used_bytes.or(vm.memory_bytes), vm.memory_limit_bytes),
        stats: vm.clone(),
    });
    used.collect()
}

/// The hosts of `now` with their rates since `before`.
pub fn nodes(before: &StatsList, now: &StatsList) -> Vec<NodeUse> {
    let used = now.nodes.iter().map(|node| {
        let then = before.nodes.iter().find(|other| other.node == node.node);
        NodeUse { rates: rates(then.map(of_node), of_node(node)), stats: node.clone() }
    });
    used.collect()
}

/// Percent for people.
pub fn show_percent(percent: Option<f64>) -> String {
    percent.map(|percent| format!("{percent:.1}%")).unwrap_or_default()
}

/// Two amounts for people, as in `1 MiB / 2 GiB`.
pub fn show_pair(first: Option<u64>, second: Option<u64>) -> String {
    let show = |bytes: Option<u64>| bytes.map_or_else(|| "-".into(), show_bytes);
    if first.or(second).is_none() { String::new() } else { format!("{} / {}", show(first), show(second)) }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// A VM that has used this much processor time at this moment, and as many bytes of all else.
    pub fn vm(name: &str, at_us: u64, used: u64) -> VmStats {
        VmStats {
            id: VmId::from_u128(u128::from(name.len() as u64)),
            name: name.into(),
            project: "default".into(),
            node: "one".into(),
            start: 1,
            at_us,
            vcpus: 2,
            cpu_us: Some(used),
            memory_limit_bytes: 256 << 20,
            memory_used_bytes: Some(64 << 20),
            memory_huge_bytes: None,
            memory_full_permille: None,
            memory_bytes: Some(80 << 20),
            disk_bytes: 1 << 30,
            disk_used_bytes: Some(1 << 20),
            read_bytes: Some(used),
            written_bytes: Some(used),
            received_bytes: Some(used),
            sent_bytes: None,
        }
    }

    pub fn list(vms: Vec<VmStats>) -> StatsList {
        StatsList { vms, ..StatsList::default() }
    }

    #[test]
    fn rates_are_the_growth_of_counters_per_second() {
        let (before, now) =
            (list(vec![vm("a", 1_000_000, 500_000)]), list(vec![vm("a", 3_000_000, 3_500_000)]));
        let used = vms(&before, &now).remove(0);
        assert_eq!(used.rates.cpu_percent, Some(150.0));
        assert_eq!((used.rates.read_per_s, used.rates.sent_per_s), (Some(1_500_000), None));
        assert_eq!(used.memory_percent, Some(25.0));
    }

    #[test]
    fn a_vm_that_has_just_started_has_no_rates_yet() {
        let now = list(vec![vm("a", 2_000_000, 5)]);
        for before in [vec![], vec![vm("a", 2_000_000, 5)], vec![VmStats { start: 0, ..vm("a", 1, 1) }]] {
            assert_eq!(vms(&list(before), &now).remove(0).rates, Rates::default());
        }
        assert_eq!(vms(&list(vec![vm("a", 1, 6)]), &now).remove(0).rates.cpu_percent, None, "set back");
    }
}
