//! The processor features that guests can have on this host.

use std::path::Path;
use std::time::{Duration, Instant};

use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::cpu::Baseline;

use crate::vmm_call::VmmCall;
use crate::vmm_query;

/// How long a VMM or its program may take to answer.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Most leaves of CPUID with features. Today's processors have about 15.
const LEAVES_MAX: usize = 40;
/// Longest name of a vendor in bytes.
const VENDOR_BYTES_MAX: usize = 40;

/// Asks the VMM's program what new guests get.
///
/// # Errors
/// Why it gives no answer. It may be too old for that, or the host may have no KVM.
pub fn baseline(vmm: &Path) -> Result<Baseline, String> {
    vmm_query::run(vmm, &["cpu"], TIME_MAX).map_err(|error| format!("`{} cpu`: {error}", vmm.display()))
}

/// Asks the VMM's program what saved guests may have. That includes features that new guests do not get.
///
/// # Errors
/// Why it gives no answer.
pub fn all(vmm: &Path) -> Result<Baseline, String> {
    let answer = vmm_query::run(vmm, &["cpu", "--all"], TIME_MAX);
    answer.map_err(|error| format!("`{} cpu --all`: {error}", vmm.display()))
}

/// The features of a running guest; `None` if the VMM with this folder of sockets does not tell them.
pub fn of_guest(sockets: &Path) -> Option<Baseline> {
    match VmmCall::connect(sockets).ok()?.ask(&Request::Cpu, &[], Instant::now() + TIME_MAX) {
        Ok(Reply::Cpu(features)) if is_plausible(&features) => Some(features),
        _ => None,
    }
}

/// Whether features that a VMM or another host has sent are small enough to be stored.
pub fn is_plausible(Baseline { name, vendor, features, .. }: &Baseline) -> bool {
    name.is_none() && vendor.len() <= VENDOR_BYTES_MAX && features.len() <= LEAVES_MAX
}

/// The baseline for a guest that boots. After an update of this host, the plan may still have features that
/// the host has lost.
pub fn for_new_guest(planned: Option<Baseline>, own: Option<&Baseline>) -> Option<Baseline> {
    let (Some(planned), Some(own)) = (&planned, own) else { return planned };
    Some(Baseline { name: planned.name.clone(), ..planned.intersect(own).ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_that_boots_gets_no_feature_of_an_outdated_plan_that_the_host_lacks() {
        let cpu = |ebx| Baseline {
            features: vec![blixard_vmm_api::cpu::CpuFeatures { leaf: 7, subleaf: 0, bits: [0, ebx, 0, 0] }],
            ..Baseline::default()
        };
        assert_eq!(for_new_guest(Some(cpu(0b011)), Some(&cpu(0b110))), Some(cpu(0b010)));
        assert_eq!(for_new_guest(Some(cpu(1)), None), Some(cpu(1)));
        assert_eq!(for_new_guest(None, Some(&cpu(1))), None);
    }

    #[test]
    fn a_program_that_gives_no_baseline_is_named_with_the_reason() {
        // `cat` names the missing file `cpu` on its standard error.
        for (program, reason) in [
            ("/missing", "cannot run"),
            ("/bin/false", "names no reason"),
            ("/bin/cat", "No such file"),
            ("/bin/echo", "cannot parse"),
        ] {
            let error = baseline(Path::new(program)).unwrap_err();
            assert!(error.contains(program) && error.contains(reason), "{error}");
        }
    }
}
