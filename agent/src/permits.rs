//! Limits how many requests wait for a VMM or its guest, for each VM and in total. Each such request takes a
//! permit. So guests that do not reply cannot hold up requests for other VMs, nor plans, reports and leases.

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

/// Maximum number of waiting requests.
const ALL_MAX: usize = 32;
/// Maximum number of waiting requests for one VM.
const OF_VM_MAX: usize = 4;
/// How long a request waits for a permit. Guests that do reply need milliseconds.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The permits that are taken.
#[derive(Debug, Default)]
pub struct Permits {
    taken: Mutex<BTreeMap<VmId, usize>>,
    returned: Condvar,
}

impl Permits {
    /// Takes a permit for a request about this VM. It is free again when the result is dropped. Returns
    /// `None` if none becomes free soon.
    pub fn take(&self, vm: VmId) -> Option<Permit<'_>> {
        let full = |taken: &mut BTreeMap<VmId, usize>| {
            taken.values().sum::<usize>() >= ALL_MAX || taken.get(&vm).is_some_and(|n| *n >= OF_VM_MAX)
        };
        let taken = ignore_poison(self.taken.lock());
        let waited = self.returned.wait_timeout_while(taken, WAIT_MAX, full);
        let (mut taken, timeout) = ignore_poison(waited);
        if timeout.timed_out() {
            return None;
        }
        *taken.entry(vm).or_default() += 1;
        Some(Permit { permits: self, vm })
    }
}

/// One permit.
#[derive(Debug)]
pub struct Permit<'a> {
    permits: &'a Permits,
    vm: VmId,
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut taken = ignore_poison(self.permits.taken.lock());
        match taken.get_mut(&self.vm) {
            Some(n) if *n > 1 => *n -= 1,
            _ => drop(taken.remove(&self.vm)),
        }
        // Wake all: one waiting request alone may be for a VM that has no free permit.
        self.permits.returned.notify_all();
    }
}
