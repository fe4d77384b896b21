//! Decides whether the memory of the host allows more VMs. Pure.

const MIB: u64 = 1 << 20;
/// The host keeps at least this much, whatever the share is.
const FLOOR_MIN: u64 = 256 * MIB;
/// The least cost of a VM. `MemAvailable` changes in steps, so a few VMs may seem to cost nothing.
const COST_MIN: u64 = 2 * MIB;
/// What a VMM and the host's kernel may need for a VM beside the memory of its guest.
const OVERHEAD: u64 = 16 * MIB;

/// The memory that a run may use, and what it knows about the cost of a VM. All amounts are bytes.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    at_begin: u64,
    floor: u64,
    /// The cost of a VM whose guest uses all its memory.
    full_cost: u64,
    /// The cost of a VM that has just started.
    lone_cost: Option<u64>,
}

impl Budget {
    /// A budget of `share` percent of the available memory, for guests with this much memory.
    pub fn new(available: u64, share: u8, guest_mib: u32) -> Self {
        let floor = available.saturating_sub(available / 100 * u64::from(share)).max(FLOOR_MIN);
        Self { at_begin: available, floor, full_cost: u64::from(guest_mib) * MIB + OVERHEAD, lone_cost: None }
    }

    /// The available memory that the run leaves to the host.
    pub fn floor(self) -> u64 {
        self.floor
    }

    /// Takes the median of what single VMs have cost. Other programs disturb each of these readings.
    pub fn with_lone_costs(self, mut costs: Vec<u64>) -> Self {
        costs.sort_unstable();
        Self { lone_cost: costs.get(costs.len() / 2).copied().or(self.lone_cost), ..self }
    }

    /// Whether `more` VMs fit beside the `running` ones. `more` includes those that are still starting.
    pub fn allows(self, available: u64, running: usize, more: usize) -> bool {
        let mean = self.at_begin.saturating_sub(available).checked_div(running as u64).unwrap_or(0);
        let measured = self.lone_cost.map(|lone| lone.max(mean).max(COST_MIN));
        // A guest may need more while it starts than afterwards.
        let cost = measured.map_or(self.full_cost, |cost| cost.saturating_add(cost / 2).min(self.full_cost));
        available.checked_sub(cost.saturating_mul(more as u64)).is_some_and(|left| left >= self.floor)
    }

    /// Whether the run must remove its VMs at once. Guests or other programs can grow after a start.
    pub fn is_in_danger(self, available: u64) -> bool {
        available < self.floor / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_counts_with_all_its_memory_until_one_is_measured() {
        let budget = Budget::new(2000 * MIB, 50, 84);
        assert!(budget.allows(2000 * MIB, 0, 10) && !budget.allows(2000 * MIB, 0, 11));
        let budget = budget.with_lone_costs(vec![900 * MIB, 0, 10 * MIB]);
        assert!(budget.allows(2000 * MIB, 0, 66) && !budget.allows(2000 * MIB, 0, 67));
    }

    #[test]
    fn the_mean_cost_of_running_vms_counts_if_it_is_higher() {
        let budget = Budget::new(2000 * MIB, 50, 84).with_lone_costs(vec![0]);
        assert!(budget.allows(1600 * MIB, 10, 10) && !budget.allows(1600 * MIB, 10, 11));
        assert!(!budget.allows(2000 * MIB, 0, 400), "no VM is free");
    }

    #[test]
    fn a_large_share_of_little_memory_leaves_the_host_a_reserve() {
        let budget = Budget::new(300 * MIB, 90, 32);
        assert!(!budget.allows(300 * MIB, 0, 1) && !budget.allows(0, 0, usize::MAX));
        assert!(budget.is_in_danger(127 * MIB) && !budget.is_in_danger(255 * MIB));
    }
}
