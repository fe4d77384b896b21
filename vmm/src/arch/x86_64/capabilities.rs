//! `IA32_ARCH_CAPABILITIES` (SDM 4, table 2-2) lists vulnerabilities that the processor does not have, so
//! that a guest can leave out their mitigations. KVM lets a VMM set any value, so the VMM must check that it
//! is true.

use blixard_vmm_api::cpu::{WAY_OUT, broken_promise_names};

use crate::snapshot::codec::Invalid;

/// Number of the register.
pub const MSR: u32 = 0x10A;
/// Leaf 7 EDX: the register exists.
pub const FEATURE: u32 = 1 << 29;

/// The processor is immune to TSX asynchronous aborts.
const TAA_NO: u64 = 1 << 8;

/// The promises that a host keeps whose KVM offers this value. KVM clears [`TAA_NO`] when the host turns TSX
/// off, although that removes the vulnerability. Guests that were saved before must still continue.
pub fn kept(offered: u64, has_tsx: impl FnOnce() -> bool) -> u64 {
    if offered & TAA_NO == 0 && !has_tsx() { offered | TAA_NO } else { offered }
}

/// Checks that a guest that was promised `promised` can run on a host with the value `here`; `None` if the
/// host lacks the register.
///
/// # Errors
/// The guest would leave out a mitigation that it needs here.
pub fn check(promised: u64, here: Option<u64>) -> Result<(), Invalid> {
    match (broken_promise_names(promised, here.unwrap_or(0)), here) {
        (None, _) => Ok(()),
        (Some(names), Some(_)) => {
            Err(Invalid::Mismatch(format!("the processor lacks {names} of MSR {MSR:#x}; {WAY_OUT}")))
        }
        (_, None) => {
            Err(Invalid::Mismatch(format!("this host lacks MSR {MSR:#x}, which lists vulnerabilities")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_cannot_be_promised_mitigations_that_the_host_lacks() {
        check(0b1000, Some(0b1001)).unwrap();
        check(0, None).unwrap();
        let lacking = check(0b1010, Some(0b1000)).unwrap_err().to_string();
        assert!(lacking.contains("lacks IBRS_ALL of MSR 0x10a"), "{lacking}");
        assert!(check(1, None).unwrap_err().to_string().contains("lacks MSR"));
        // RSBA says that the processor is vulnerable, so the guest has to see it.
        assert!(check(0, Some(0b100)).is_err());
        check(0b100, Some(0)).unwrap();
    }

    #[test]
    fn a_host_without_tsx_keeps_the_promise_that_tsx_does_not_leak() {
        check(TAA_NO, Some(kept(0, || false))).unwrap();
        assert!(check(TAA_NO, Some(kept(0, || true))).unwrap_err().to_string().contains("TAA_NO"));
    }
}
