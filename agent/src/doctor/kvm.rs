//! Which guests this host runs: the VMM tries it.

use std::path::Path;
use std::time::Duration;

use blixard_agent_api::Finding;
use blixard_agent_api::request::{FindingCode, FindingState};
use serde::Deserialize;

use super::finding;
use crate::vmm_query::{self, QueryError};

/// How long `blixard-vmm probe` may take.
const PROBE_TIME_MAX: Duration = Duration::from_secs(15);
/// Advice if virtualisation works, but KVM refuses processor features that it offers.
const FEATURES_FIX: &str =
    "update the host's kernel; if that does not help, report a bug with `blixard doctor --report`";

/// The output of `blixard-vmm probe --json`.
#[derive(Debug, Deserialize)]
struct Probe {
    guests: String,
    #[serde(default)]
    lacks: String,
    #[serde(default)]
    reason: String,
}

/// Checks which guests the host runs.
pub fn kvm(vmm: &Path) -> Finding {
    let check = "/dev/kvm";
    let fix = "load kvm_intel or kvm_amd, enable virtualisation in the firmware, or give this machine nested virtualisation";
    let bad = |found: String, fix: &str| finding(check, FindingState::Bad, found, Some(fix));
    let probe: Probe = match vmm_query::run(vmm, &["probe", "--json"], PROBE_TIME_MAX) {
        Ok(probe) => probe,
        Err(error) => return bad(format!("cannot check with {}: {error}", vmm.display()), fix_of(&error)),
    };
    match probe.guests.as_str() {
        "linux_guests" => finding(check, FindingState::Ok, "runs Linux guests", None),
        "small_guests_only" => {
            let fix = if probe.lacks == "features" { FEATURES_FIX } else { fix };
            let found = format!("runs no Linux guest: {}", probe.reason);
            Finding { code: Some(FindingCode::SmallGuestsOnly), ..bad(found, fix) }
        }
        _ => bad(probe.reason, fix),
    }
}

fn fix_of(error: &QueryError) -> &'static str {
    match error {
        QueryError::Watch(_) => {
            "check that the kernel has pidfd_open, and that no seccomp filter or limit refuses it"
        }
        _ => "install blixard-vmm beside blixard-agent, or name it with --vmm",
    }
}
