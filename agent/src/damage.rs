//! Has networks and nics repaired as soon as another program has damaged them, for example by restarting the
//! host's firewall. netd detects the damage, and this thread waits for its reply.

use std::thread;
use std::time::Duration;

use blixard_netd_api::NetdError;

use crate::host::{Host, HostCheck};

/// Pause after a check, so that damage that cannot be repaired does not cause one check after another.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Pause while netd cannot be reached.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// Pause while netd is a version that does not know the request.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

/// Runs until the agent ends.
///
/// # Errors
/// None. The type is that of all tasks of the agent.
pub fn run(host: &Host) -> Result<!, String> {
    let mut seen = None;
    loop {
        let pause = match host.netd.await_damage(seen) {
            // netd ends a wait early if too many others wait.
            Ok(mark) if seen == Some(mark) => CHECK_PAUSE,
            Ok(mark) => {
                seen = Some(mark);
                host.check_soon(HostCheck::Networks);
                CHECK_PAUSE
            }
            // A host without VMs may have no netd.
            Err(NetdError::Unreachable(_)) => RECONNECT_PAUSE,
            Err(NetdError::Refused(_) | NetdError::Confused) => REFUSED_PAUSE,
        };
        thread::sleep(pause);
    }
}
