//! Turns a lease into the lifetime of an address.

use blixard_netd_api::routing::AddressLease;
use nix::time::{ClockId, clock_gettime};

/// INFINITY_LIFE_TIME.
const ENDLESS: u32 = u32::MAX;

/// The lifetime in seconds of an address that is set now. `None`: the lease is too short, or there is none.
pub fn now(lease: AddressLease) -> Option<u32> {
    match lease {
        AddressLease::Unknown => None,
        AddressLease::Endless => Some(ENDLESS),
        AddressLease::Until(end_ms) => {
            let now = std::time::Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?);
            within(end_ms.checked_sub(u64::try_from(now.as_millis()).ok()?)?)
        }
    }
}

/// The kernel removes an address late. It looks at most once a second, and rounds up by 250 ms
/// (`check_lifetime` in net/ipv4/devinet.c). Its timers may take an eighth longer (kernel/time/timer.c).
fn within(left_ms: u64) -> Option<u32> {
    let late_ms = (250 + left_ms / 8).max(1_125);
    u32::try_from(left_ms.checked_sub(late_ms)? / 1000).ok().filter(|seconds| (1..ENDLESS).contains(seconds))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_lifetime_ends_before_its_lease_even_if_the_kernel_is_late() {
        let lifetimes = [0, 2_000, 2_200, 4_500, 300_000, u64::MAX].map(super::within);
        assert_eq!(lifetimes, [None, None, Some(1), Some(3), Some(262), None]);
    }
}
