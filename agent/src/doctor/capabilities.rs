//! Capabilities that root lacks, for example in a container.

use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState::{self, Bad, Warning};
use caps::{CapSet, Capability};

use super::finding;
use crate::privileges::KEPT;

/// Checks the capabilities of this process; `None` for other users than root, who cannot run the agent.
pub fn capabilities() -> Option<Finding> {
    let check = "capabilities";
    let held = caps::read(None, CapSet::Effective).ok().filter(|_| nix::unistd::geteuid().is_root())?;
    let missing = KEPT.iter().map(|(capability, _)| *capability).filter(|it| !held.contains(it));
    let Some(state) = missing.clone().map(|it| consequence(it).0).max() else {
        return Some(finding(check, FindingState::Ok, "the agent has all that it needs", None));
    };
    let found: Vec<String> =
        missing.map(|it| format!("the agent lacks {it}: {}", consequence(it).1)).collect();
    let fix = "add what is missing to CapabilityBoundingSet= of blixard-agent.service, or to its container";
    Some(finding(check, state, found.join("; "), Some(fix)))
}

fn consequence(missing: Capability) -> (FindingState, &'static str) {
    match missing {
        Capability::CAP_SYS_RESOURCE => {
            let text = "without a thin pool, a VM sees that a volume has grown only after its next start. \
                VMs with devices do not start";
            (Warning, text)
        }
        Capability::CAP_SETFCAP => (Warning, "users cannot mount their folders"),
        Capability::CAP_KILL => (Warning, "it cannot send a signal to a VMM that hangs"),
        Capability::CAP_DAC_OVERRIDE => {
            (Warning, "it may be unable to reach netd, which gives VMs their nics")
        }
        _ => (Bad, "it cannot jail a VMM, so no VM starts"),
    }
}
