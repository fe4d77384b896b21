//! Restores the time stamp counters of a VM as one clock.
//!
//! Each vCPU's counter is saved at another moment, and would be written at another one. KVM aligns such
//! writes only if they differ by less than a second (`kvm_synchronize_tsc`), and guests are told that their
//! counters agree. So all vCPUs get offsets from one reading of the host's counter, which no delay changes.

use std::os::fd::AsRawFd;

use kvm_bindings::{KVM_VCPU_TSC_CTRL, KVM_VCPU_TSC_OFFSET, kvm_device_attr};
use kvm_ioctls::VcpuFd;

use super::vcpu_state::{MSR_TSC, VcpuState, VcpuStateError, failed, get_msrs, set_msrs};
use crate::ioctl;

const KVM_SET_DEVICE_ATTR: libc::Ioctl = ioctl::number(0x4018_AEE1);
const KVM_GET_DEVICE_ATTR: libc::Ioctl = ioctl::number(0x4018_AEE2);
/// `IA32_TSC_ADJUST`: how far the guest itself has moved a counter.
const MSR_TSC_ADJUST: u32 = 0x3B;

/// Sets the counters of `vcpus`, which must have their frequency. Their timers must be set afterwards.
///
/// # Errors
/// The kernel refuses.
pub fn restore(vcpus: &[VcpuFd], states: &[VcpuState]) -> Result<(), VcpuStateError> {
    let saved = |state: &VcpuState| [MSR_TSC, MSR_TSC_ADJUST].map(|msr| state.msr(msr).unwrap_or(0));
    let values = at_one_moment(&states.iter().map(saved).collect::<Vec<_>>());
    let (Some(first), Some(first_value)) = (vcpus.first(), values.first()) else { return Ok(()) };
    let mut all = vcpus.iter().zip(&values);
    let Ok(offset) = offset_call(first, KVM_GET_DEVICE_ATTR, 0) else {
        // Kernels before 5.16 have no offsets. They would ignore a first value within a second of the current
        // one, so that the counter of a young VM went back. A distant value prevents that.
        set_msrs(first, &[(MSR_TSC, first_value.wrapping_add(1 << 50))])?;
        return all.try_for_each(|(vcpu, value)| set_msrs(vcpu, &[(MSR_TSC, *value)]));
    };
    let now = get_msrs(first, &[MSR_TSC])?.first().map_or(0, |(_, value)| *value);
    let host = now.wrapping_sub(offset);
    all.try_for_each(|(vcpu, value)| {
        let set = offset_call(vcpu, KVM_SET_DEVICE_ATTR, value.wrapping_sub(host));
        set.map(drop).map_err(failed("KVM_SET_DEVICE_ATTR"))
    })
}

/// What the counters showed when the last one was saved, so that none goes back. Each comes with its
/// `IA32_TSC_ADJUST`, because the differences that the guest has made must stay.
fn at_one_moment(saved: &[[u64; 2]]) -> Vec<u64> {
    let latest = saved.iter().map(|[value, adjust]| value.wrapping_sub(*adjust)).max().unwrap_or(0);
    saved.iter().map(|[_, adjust]| latest.wrapping_add(*adjust)).collect()
}

/// Reads or writes what KVM adds to the host's counter for this vCPU.
fn offset_call(vcpu: &VcpuFd, call: libc::Ioctl, mut offset: u64) -> Result<u64, kvm_ioctls::Error> {
    let addr = (&raw mut offset).expose_provenance() as u64;
    let attribute =
        kvm_device_attr { flags: 0, group: KVM_VCPU_TSC_CTRL, attr: KVM_VCPU_TSC_OFFSET.into(), addr };
    // SAFETY: the kernel reads `attribute`, and reads or writes the eight bytes of `offset`. Both outlive the
    // call.
    match unsafe { libc::ioctl(vcpu.as_raw_fd(), call, &raw const attribute) } {
        0 => Ok(offset),
        _ => Err(kvm_ioctls::Error::last()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_counters_continue_from_the_latest_one_and_keep_what_the_guest_has_added() {
        assert_eq!(at_one_moment(&[[100, 0], [900, 0], [300, 0]]), [900; 3]);
        assert_eq!(at_one_moment(&[[100, 0], [5110, 5000], [70, 50u64.wrapping_neg()]]), [120, 5120, 70]);
    }
}
