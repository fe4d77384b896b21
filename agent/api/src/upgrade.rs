//! Keeps the lease of an agent of 0.2.0 or earlier whose node was upgraded first.
//!
//! Later agents follow the node's [file](crate::held) while the protocols differ. These freeze their VMs
//! unless they get renewals, and take those only from a process that has sent a plan of their cluster.

use std::time::Duration;

use serde_json::json;

use crate::client::{AgentClient, AgentError};
use crate::held::HeldLease;

/// A later renewal replaces one that takes longer.
const RENEW_TIME_MAX: Duration = Duration::from_secs(5);

impl AgentClient {
    /// Renews the lease of an agent whose messages have no protocol number.
    ///
    /// # Errors
    /// See [`AgentError`]. Any other agent refuses.
    pub fn renew_unnumbered(&self, cluster: u64, lease: &HeldLease) -> Result<(), AgentError> {
        // The agent notes the sender and its cluster before it finds the network invalid, and stores nothing.
        let invalid = json!({"name": "", "subnets": [], "nat": false, "mtu": 0});
        let plan =
            json!({"generation": 0, "cluster": cluster, "networks": [invalid], "vms": [], "blobs": []});
        match self.call_unnumbered(&json!({"apply": plan}), RENEW_TIME_MAX) {
            Ok(()) | Err(AgentError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
        let renewal = json!({"renew": {"until_ms": lease.until_ms, "generation": lease.generation}});
        self.call_unnumbered(&renewal, RENEW_TIME_MAX)
    }
}
