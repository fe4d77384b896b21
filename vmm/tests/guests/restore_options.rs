//! Parts of a restore that depend on the host's kernel: the guest's clock.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime};

use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::snapshot::SnapshotKind;
use kvm_bindings::{KVM_CLOCK_REALTIME, kvm_clock_data};
use kvm_ioctls::{Cap, Kvm};

use crate::code;
use crate::snapshot::{Snapshot, hundred, kill, restore, seal, sections};
use crate::vm::{Vm, possible};

const HOUR: Duration = Duration::from_secs(3600);
/// Where [`code::has_a_clock`] keeps its `pvclock_vcpu_time_info`.
const TIME_INFO: u64 = 0x50_0000;
/// `PVCLOCK_GUEST_STOPPED`, in the flags of that structure.
const GUEST_STOPPED: u8 = 2;

/// Lets a guest that prints letters run, then saves and ends it. Returns the snapshot and the guest's output.
fn saved(vm: Vm) -> (Snapshot, String) {
    hundred(&vm);
    assert_eq!(vm.control().ask(&Request::Pause), Reply::Done);
    let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
    (snapshot, kill(vm).output)
}

fn snapshot_with_a_clock() -> Snapshot {
    saved(Vm::run(code::has_a_clock(), &["--control", "DIR/control"])).0
}

/// The state file of a snapshot, and the offset of its `kvm_clock_data`.
fn state_and_clock(snapshot: &Snapshot) -> (Vec<u8>, usize) {
    let state = std::fs::read(snapshot.path("state")).unwrap();
    let (_, at, _) = sections(&state).into_iter().find(|(name, ..)| name == "clock").unwrap();
    (state, at)
}

fn kvmclock(snapshot: &Snapshot) -> Duration {
    let (state, at) = state_and_clock(snapshot);
    Duration::from_nanos(u64::from_le_bytes(state[at..at + 8].try_into().unwrap()))
}

/// Changes a snapshot as if it was taken an hour ago, on a host that gave its clock these flags.
fn backdate(snapshot: &Snapshot, flags: u32) {
    let (mut state, at) = state_and_clock(snapshot);
    let realtime = (SystemTime::UNIX_EPOCH.elapsed().unwrap() - HOUR).as_nanos() as u64;
    state[at + 8..at + 12].copy_from_slice(&flags.to_le_bytes());
    state[at + 16..at + 24].copy_from_slice(&realtime.to_le_bytes());
    seal(&mut state, "clock", at, size_of::<kvm_clock_data>());
    std::fs::write(snapshot.path("state"), state).unwrap();
}

#[test]
fn kvmclock_includes_the_time_since_the_snapshot_on_request_if_both_hosts_support_it() {
    if !possible() {
        return;
    }
    // Before Linux 5.16 the restore must succeed too, without moving the clock.
    let known = Kvm::new().unwrap().check_extension_int(Cap::AdjustClock).cast_unsigned();
    let snapshot = snapshot_with_a_clock();
    for (flags, more, moves) in [
        (KVM_CLOCK_REALTIME, &["--clock-went-on"] as &[&str], known & KVM_CLOCK_REALTIME != 0),
        (KVM_CLOCK_REALTIME, &[], false),
        (0, &["--clock-went-on"], false),
    ] {
        backdate(&snapshot, flags);
        let (later, _) = saved(restore(&snapshot, more));
        let passed = kvmclock(&later).checked_sub(kvmclock(&snapshot)).expect("the clock went backwards");
        let hours = passed.as_secs() / HOUR.as_secs();
        assert_eq!(hours, u64::from(moves), "{passed:?} with flags {flags} and {more:?}");
    }
}

#[test]
fn a_restored_guest_is_told_that_it_was_stopped() {
    if !possible() {
        return;
    }
    let time_info = |snapshot: &Snapshot| {
        let mut info = [0u8; 32];
        File::open(snapshot.path("memory")).unwrap().read_exact_at(&mut info, TIME_INFO).unwrap();
        info
    };
    let was_stopped = |snapshot: &Snapshot| time_info(snapshot)[29] & GUEST_STOPPED != 0;
    let snapshot = snapshot_with_a_clock();
    if time_info(&snapshot) == [0; 32] {
        blixard_needs::missing_optional("guests with kvmclock");
        return;
    }
    assert!(!was_stopped(&snapshot));
    let (later, _) = saved(restore(&snapshot, &[]));
    assert!(was_stopped(&later), "its watchdogs would report a lock-up");
}

#[test]
fn the_restore_that_an_agent_of_the_last_release_describes_is_accepted() {
    let text = r#"{"snapshot":{"state":"s","memory":"m"},"bases":[],"paging":"map","paused":true}"#;
    assert!(serde_json::from_str::<blixard_vmm_api::snapshot::RestoreConfig>(text).unwrap().paused);
}
