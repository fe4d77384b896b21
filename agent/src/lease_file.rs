//! The lease in the files of this host, and which VMs may run with it.
//!
//! The end of the lease is stored in the run folder, with the boot for which it is valid. The fact that there
//! are leases is stored durably. So after a reboot the host has no valid lease until the node renews it,
//! because the VMs in its stored plan may run elsewhere by now.

use std::path::Path;

use blixard_agent_api::client::LEASE_FILE;
use blixard_agent_api::{Generation, HeldLease, VmPlan};
use serde::{Deserialize, Serialize};

use crate::durable;
use crate::system::boottime_ms;

/// Name of the marker file in the state folder of a host with leases.
pub const MARKER: &str = "leased";
/// Maximum time from now to the end of a lease, in milliseconds, so that a mistake of the node does not last.
pub const LEASE_MS_MAX: u64 = 10 * 60 * 1000;
/// Largest size of the lease file in bytes.
const FILE_BYTES_MAX: usize = 4096;

/// A lease of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Boot id of the boot for which the lease is valid.
    pub boot: String,
    /// End of the lease, in milliseconds of CLOCK_BOOTTIME.
    pub until_ms: u64,
}

/// Whether a VM may run now. Pure.
pub fn allows(lease: Option<&Lease>, now_ms: u64, plan: &VmPlan) -> bool {
    !plan.freezes() || lease.is_none_or(|lease| now_ms < lease.until_ms)
}

/// The lease with which an agent starts; `None` on a host without leases.
pub fn stored(run: &Path, state: &Path, boot: &str) -> Option<Lease> {
    // If the marker cannot be checked, it counts as present.
    current(run, boot).or_else(|| has_leases(state).then(|| ended_lease(boot)))
}

/// A lease that has ended. It is used when the real one is unknown, so that no VM runs twice.
pub fn ended_lease(boot: &str) -> Lease {
    Lease { boot: boot.to_owned(), until_ms: 0 }
}

/// The newest lease in the run folder; `None` if there was none yet. A damaged one or one of another boot
/// counts as ended.
pub fn current(run: &Path, boot: &str) -> Option<Lease> {
    let lease = match durable::read_bounded(&run.join(LEASE_FILE), FILE_BYTES_MAX) {
        Ok(None) => return None,
        Ok(Some(text)) => serde_json::from_slice::<Lease>(&text).ok(),
        Err(_) => None,
    };
    Some(lease.filter(|lease| lease.boot == boot).unwrap_or_else(|| ended_lease(boot)))
}

/// Extends a lease to the end that the node itself has recorded. The caller may have missed renewals, because
/// the agent was dead. The rules are those of a renewal: the record must be for this
/// boot, must not need a newer plan than the one here, and must not end later than a lease can.
pub fn extended(lease: Lease, node_lease: &Path, planned: Generation) -> Lease {
    let held = HeldLease::read(node_lease).unwrap_or_else(|error| {
        tracing::warn!(path = %node_lease.display(), %error, "cannot read the node's record of its lease");
        None
    });
    let most = boottime_ms().saturating_add(LEASE_MS_MAX);
    let counts =
        |held: &HeldLease| held.boot == lease.boot && held.generation <= planned && held.until_ms <= most;
    let until_ms = held.filter(counts).map_or(0, |held| held.until_ms);
    Lease { until_ms: lease.until_ms.max(until_ms), ..lease }
}

/// Whether this host has leases, according to the state folder. True if that cannot be read.
pub fn has_leases(state: &Path) -> bool {
    state.join(MARKER).try_exists().unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_with_leases_has_none_after_a_boot_and_a_damaged_one_has_ended() {
        let (run, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let until = || stored(run.path(), state.path(), "b").map(|lease| lease.until_ms);
        assert_eq!(until(), None, "a host that never had one freezes nothing");
        std::fs::write(state.path().join(MARKER), b"").unwrap();
        assert_eq!(until(), Some(0), "the run folder is empty after a boot");
        for (text, expected) in
            [(r#"{"boot":"a","until_ms":5}"#, 0), (r#"{"boot":"b","until_ms":5}"#, 5), ("half a li", 0)]
        {
            std::fs::write(run.path().join(LEASE_FILE), text).unwrap();
            assert_eq!(until(), Some(expected), "{text}");
        }
    }
}
