//! The CPU features that guests see: only those of their baseline, and only those that the host has.

use std::process::Command;

use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::snapshot::SnapshotKind;

use crate::code;
use crate::snapshot::{Snapshot, hundred, kill, refusal, restore, seal, sections};
use crate::vm::{Ended, Vm, possible};

/// Bits of the register that report weaknesses.
pub const WEAKNESSES: u64 = 1 << 2 | 1 << 19;

/// The baseline of this host and its `IA32_ARCH_CAPABILITIES`; `None` if no guest can run or read that
/// register.
pub fn host() -> Option<(CpuBaseline, u64)> {
    if !possible() {
        return None;
    }
    let output = Command::new(env!("CARGO_BIN_EXE_blixard-vmm")).arg("cpu-baseline").output().unwrap();
    let baseline: CpuBaseline = serde_json::from_slice(&output.stdout).unwrap();
    let capabilities = baseline.arch_capabilities;
    if capabilities.is_none() {
        blixard_needs::missing_optional("guests with IA32_ARCH_CAPABILITIES");
    }
    Some((baseline, capabilities?))
}

fn run(baseline: &CpuBaseline, capabilities: u64) -> Ended {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("baseline");
    let baseline = CpuBaseline { arch_capabilities: Some(capabilities), ..baseline.clone() };
    std::fs::write(&path, serde_json::to_vec(&baseline).unwrap()).unwrap();
    Vm::run(code::prints_capabilities(), &["--cpu", path.to_str().unwrap()]).end()
}

fn lacking(capabilities: u64) -> u64 {
    (0..32).map(|bit| 1 << bit).find(|bit| capabilities & bit == 0 && WEAKNESSES & bit == 0).unwrap()
}

/// What a guest reads whose baseline has `told`; `None` if guests cannot read it, as with software
/// implementations of KVM.
fn shown(baseline: &CpuBaseline, told: u64) -> Option<u64> {
    let end = run(baseline, told);
    let letters = end.output.bytes().fold(0, |shown, letter| shown << 4 | u64::from(letter - b'a'));
    match end.code {
        Some(0) => Some(letters),
        Some(5) => None,
        _ => panic!("{end:?}"),
    }
}

#[test]
fn a_guest_sees_the_features_of_its_cpu_baseline_and_hosts_without_them_are_refused() {
    let Some((baseline, host)) = host() else { return };
    for told in [host, host & 1, 0] {
        let told = told | host & WEAKNESSES;
        let shown = shown(&baseline, told);
        assert!(shown.is_none_or(|shown| shown == told & 0xFFFF_FFFF), "{shown:x?}, not {told:#x}");
    }
    let end = run(&baseline, host | lacking(host));
    assert_eq!((end.code, end.problems.contains("of MSR 0x10a")), (Some(2), true), "{end:?}");
}

#[test]
fn a_snapshot_that_needs_missing_cpu_features_is_refused() {
    let Some((_, host)) = host() else { return };
    let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control", "--rng", "--memory", "16"]);
    hundred(&vm);
    vm.control().ask(&Request::Pause);
    let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
    kill(vm);
    let mut state = std::fs::read(snapshot.path("state")).unwrap();
    assert_eq!(refusal(&snapshot, &state), None);
    let (name, content, length) = sections(&state).into_iter().find(|(name, ..)| name == "vcpu.0").unwrap();
    // The last field is a list of registers, each with number and value.
    let last = content + length - 12;
    state[last..last + 4].copy_from_slice(&0x10Au32.to_le_bytes());
    state[last + 4..last + 12].copy_from_slice(&(host | lacking(host)).to_le_bytes());
    seal(&mut state, &name, content, length);
    let end = refusal(&snapshot, &state).expect("the snapshot is refused");
    assert!(end.problems.contains("section vcpu.0") && end.problems.contains("of MSR 0x10a"), "{end:?}");
}

#[test]
fn a_guest_tells_its_features_also_after_a_restore_and_a_missing_one_is_refused_by_name() {
    let Some((new, host)) = host() else { return };
    let output = Command::new(env!("CARGO_BIN_EXE_blixard-vmm")).args(["cpu", "--all"]).output().unwrap();
    let all: CpuBaseline = serde_json::from_slice(&output.stdout).unwrap();
    let features = |vm: &Vm| match vm.control().ask(&Request::Cpu) {
        Reply::Cpu(features) => features,
        other => panic!("{other:?}"),
    };
    let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control", "--rng", "--memory", "16"]);
    hundred(&vm);
    assert_eq!((features(&vm), new.misfit_on(&all)), (new.clone(), None));
    vm.control().ask(&Request::Pause);
    let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
    kill(vm);
    let vm = restore(&snapshot, &["--rng", "--paused"]);
    let restored = features(&vm);
    kill(vm);
    assert_eq!((&restored.features, restored.misfit_on(&all)), (&new.features, None));
    assert!(restored.arch_capabilities.is_some_and(|value| value & !host == 0), "{restored:?}");

    // No processor has both TSX and XOP. The section has a count, and entries of ten numbers.
    let (leaf, register, bit, lacking) = match all.vendor.as_str() {
        "GenuineIntel" => (0x8000_0001_u32, 2, 11, "lacks XOP; if an update"),
        _ => (7, 1, 11, "lacks TSX (RTM); if an update"),
    };
    let mut state = std::fs::read(snapshot.path("state")).unwrap();
    let (name, content, length) = sections(&state).into_iter().find(|(name, ..)| name == "cpu").unwrap();
    let mut entries = (content + 4..content + length).step_by(40);
    let entry = entries.find(|at| state[*at..][..4] == leaf.to_le_bytes()).unwrap();
    state[entry + 12 + 4 * register + bit / 8] |= 1 << (bit % 8);
    seal(&mut state, &name, content, length);
    let end = refusal(&snapshot, &state).expect("the snapshot is refused");
    assert!(end.problems.contains(lacking), "{end:?}");
}

#[test]
fn a_guest_without_our_init_finds_the_frequency_of_the_tsc_in_cpuid() {
    if !possible() {
        return;
    }
    let end = Vm::run(code::prints_tsc_khz(), &[]).end();
    assert_eq!(end.code, Some(0), "{end:?}");
    let shown = end.output.bytes().fold(0u32, |shown, letter| shown << 4 | u32::from(letter - b'a'));
    let vm = kvm_ioctls::Kvm::new().unwrap().create_vm().unwrap();
    assert_eq!(shown, vm.create_vcpu(0).unwrap().get_tsc_khz().unwrap());
}

#[test]
fn a_snapshot_has_the_default_memory_type() {
    if !possible() {
        return;
    }
    let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control", "--rng", "--memory", "16"]);
    hundred(&vm);
    let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
    kill(vm);
    let state = std::fs::read(snapshot.path("state")).unwrap();
    let (_, content, length) = sections(&state).into_iter().find(|(name, ..)| name == "vcpu.0").unwrap();
    // IA32_MTRR_DEF_TYPE: MTRRs are enabled, and memory is write-back.
    let register = [0x2FFu32.to_le_bytes().as_slice(), &0x806u64.to_le_bytes()].concat();
    assert!(state[content..content + length].windows(12).any(|bytes| bytes == register));
}

#[test]
fn an_unsupported_cpu_baseline_is_refused_by_name() {
    if !possible() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("host");
    let make = |arguments: &[&str]| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_blixard-vmm"));
        program.arg("cpu-baseline").args(arguments).output().unwrap().stdout
    };
    std::fs::write(&path, make(&[])).unwrap();
    let file = path.to_str().unwrap();
    let named: CpuBaseline = serde_json::from_slice(&make(&["--name", "fleet", file, file])).unwrap();
    assert_eq!(named.name.as_deref(), Some("fleet"));
    let run = |baseline: &CpuBaseline| {
        std::fs::write(&path, serde_json::to_vec(baseline).unwrap()).unwrap();
        Vm::run(code::entered_by_pvh(), &["--cpu", file]).end()
    };
    assert_eq!(run(&named).code, Some(0));
    let end = run(&CpuBaseline { vendor: "AnotherVendor".into(), ..named });
    assert!(end.problems.contains("baseline \"fleet\": this is a processor of"), "{end:?}");
    assert_eq!(end.code, Some(2));
}

#[test]
fn a_guest_has_the_name_of_the_processor() {
    if possible() {
        let end = Vm::run(code::prints_name(), &[]).end();
        let shown = end.output.bytes().fold(0u32, |shown, letter| shown << 4 | u32::from(letter - b'a'));
        assert_eq!(shown, std::arch::x86_64::__cpuid(0x8000_0002).eax, "{end:?}");
    }
}

/// Only an AMD host that has counters itself can fail this.
#[test]
fn a_guest_has_no_legacy_performance_counter() {
    let capability = kvm_bindings::KVM_CAP_PMU_CAPABILITY.into();
    if !possible() {
        return;
    }
    if kvm_ioctls::Kvm::new().unwrap().check_extension_raw(capability) > 0 {
        // KVM ignores the write. A software implementation may raise a fault instead.
        let end = Vm::run(code::prints_counter(), &[]).end();
        assert!(end.output == "aaaaaaaa" || end.code == Some(5), "{end:?}");
    } else {
        blixard_needs::missing_optional("a KVM with performance counters");
    }
}

#[test]
fn the_probe_can_enable_all_offered_features() {
    let output = Command::new(env!("CARGO_BIN_EXE_blixard-vmm")).arg("probe").output().unwrap();
    assert!(
        output.status.success() && !String::from_utf8_lossy(&output.stdout).contains("XSETBV"),
        "{output:?}"
    );
}

#[test]
fn a_restore_ignores_registers_that_the_guest_cannot_have_used_and_keeps_memory_types() {
    if !possible() {
        return;
    }
    let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control", "--rng", "--memory", "16"]);
    hundred(&vm);
    let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
    kill(vm);
    let mut state = std::fs::read(snapshot.path("state")).unwrap();
    let (name, content, length) = sections(&state).into_iter().find(|(name, ..)| name == "vcpu.0").unwrap();
    let register = |msr: u32, value: u64| [msr.to_le_bytes().as_slice(), &value.to_le_bytes()].concat();
    let range = register(0x200, 0x1234_5006);
    // VMX_BASIC of another host, a counter of AMD, a register that no host has, and a memory type range.
    for last in [&register(0x480, u64::MAX), &register(0xC001_0201, 7), &register(0x1234_5678, 0), &range] {
        state[content + length - 12..content + length].copy_from_slice(last);
        seal(&mut state, &name, content, length);
        assert_eq!(refusal(&snapshot, &state), None);
    }
    let vm = restore(&snapshot, &["--rng"]);
    let (again, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
    kill(vm);
    assert!(std::fs::read(again.path("state")).unwrap().windows(12).any(|bytes| bytes == range));
}
