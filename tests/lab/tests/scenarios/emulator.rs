//! Recognises a guest that hangs because QEMU has delivered an interrupt twice (`tests/rig/README.md`).

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// KVM's counters that increase in every guest that takes interrupts, sleeps or uses a device.
const SIGNS_OF_LIFE: [&str; 4] = ["irq_injections", "halt_exits", "io_exits", "mmio_exits"];
/// KVM's counter of the host's interrupts that arrived while the guest ran.
const HAS_RUN: &str = "irq_exits";

/// Whether the host is emulated and one of its guests runs for ten seconds with interrupts disabled.
pub fn has_hung_a_guest() -> bool {
    if !fs::read_to_string("/proc/cpuinfo").unwrap().contains("QEMU TCG") {
        return false;
    }
    let before = counters();
    std::thread::sleep(Duration::from_secs(10));
    counters().iter().any(|(vm, (ran, lived))| {
        before.get(vm).is_some_and(|(ran_before, lived_before)| ran > ran_before && lived == lived_before)
    })
}

/// [`HAS_RUN`] and the sum of [`SIGNS_OF_LIFE`] for each VM. A VM that ends meanwhile is left out.
fn counters() -> BTreeMap<PathBuf, (u64, u64)> {
    let of = |vm: PathBuf| {
        let read = |name: &str| fs::read_to_string(vm.join(name)).ok()?.trim().parse::<u64>().ok();
        let both = (read(HAS_RUN)?, SIGNS_OF_LIFE.into_iter().map(read).sum::<Option<u64>>()?);
        Some((vm, both))
    };
    fs::read_dir("/sys/kernel/debug/kvm")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|vm| of(vm.path()))
        .collect()
}
