//! Checks whether the saved memory on this host can continue on its processor.

use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState;
use blixard_vmm_api::cpu::WAY_OUT;

use super::finding;
use crate::host::Host;

const CHECK: &str = "saved memory";
/// Most VMs that are named.
const NAMES_MAX: usize = 20;

/// `None` if the host has no saved memory.
pub fn saved_memory(host: &Host) -> Option<Finding> {
    let (mut fitting, mut unknown, mut unfit) = (0, 0, Vec::new());
    let core = host.core();
    for (vm, plan) in &core.planned {
        let Some(features) = core.saved_features(*vm) else { continue };
        match host.misfit(features) {
            Some(why) => unfit.push((format!("{}/{}", plan.project, plan.name), why)),
            None if features.is_some() && host.all_cpu.get().is_some() => fitting += 1,
            None => unknown += 1,
        }
    }
    drop(core);
    let named = unfit.iter().take(NAMES_MAX);
    let mut parts: Vec<String> =
        named.map(|(name, why)| format!("{name} cannot continue, because the processor {why}")).collect();
    for (count, words) in [
        (unfit.len().saturating_sub(NAMES_MAX), "others that cannot continue"),
        (fitting, "VMs and snapshots that fit the processor"),
        (unknown, "not checked, because their processor features are unknown"),
    ] {
        parts.extend((count > 0).then(|| format!("{words}: {count}")));
    }
    let fix = format!("{WAY_OUT}: `blixard kill VM; blixard start VM`, or remove the snapshot");
    (!parts.is_empty()).then(|| match unfit.len() {
        0 => finding(CHECK, FindingState::Ok, parts.join("; "), None),
        _ => finding(CHECK, FindingState::Warning, parts.join("; "), Some(&fix)),
    })
}
