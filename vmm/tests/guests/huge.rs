//! Guest memory has huge pages however the VM came to run, and copies of it neither lose a page nor keep the
//! guest paused for long.

use std::arch::global_asm;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;
use std::time::Duration;

use blixard_vmm_api::config::FileSystemConfig;
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::snapshot::{PRE_COPY_PIECE, SnapshotKind, pre_copy};

use crate::code::{Guest, guest};
use crate::kernel;
use crate::puppet::{Parts, Puppet};
use crate::snapshot::{Snapshot, kill};
use crate::vm::{Vm, possible};

const MIB: u32 = 1 << 20;
/// The memory that [`sweeps`] writes to, in MiB.
const SWEPT: u64 = 32;

// Increments a counter in each page from 16 to 48 MiB, again and again, and prints a dot after each round. It
// causes a triple fault if a page lacks its last value.
guest!(
    sweeps, sweep_start, sweep_end, pvh: true,
    ".code32",
    "xor ebp, ebp",
    "2: mov edi, 0x1000000",
    "3: cmp [edi], ebp",
    "jne 4f",
    "inc dword ptr [edi]",
    "add edi, 0x1000",
    "cmp edi, 0x3000000",
    "jne 3b",
    "inc ebp",
    "mov dx, 0x3f8",
    "mov al, 0x2e",
    "out dx, al",
    "jmp 2b",
    "4: ud2",
);

pub fn has_huge_pages() -> bool {
    let setting = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
    blixard_needs::check(setting.is_ok_and(|it| !it.contains("[never]")), "transparent huge pages")
}

fn start(mut parts: Parts) -> Puppet {
    (parts.config.memory_mib, parts.config.memory.transparent_huge_pages) = (128, true);
    parts.start()
}

fn sweeping() -> Vm {
    let mut parts = Parts::new();
    parts.given.retain(|(name, _)| name != "kernel");
    parts.give("kernel", kernel(sweeps()));
    let vm = start(parts).0;
    vm.wait_for(b'.');
    vm
}

fn continued(snapshot: &Snapshot, same_vm: bool) -> Puppet {
    let mut parts = Parts::going_on(&snapshot.open());
    parts.config.restore.as_mut().unwrap().same_vm = same_vm;
    start(parts)
}

fn saved(vm: Vm) -> Snapshot {
    let (snapshot, _) = Snapshot::take_with_pre_copy(&vm.control(), || {});
    kill(vm);
    snapshot
}

fn of_process(vm: &Vm, file: &str) -> String {
    fs::read_to_string(format!("/proc/{}/{file}", vm.process())).unwrap()
}

/// The MiB of a field of `smaps_rollup`.
fn mib_of(vm: &Vm, field: &str) -> u64 {
    let text = of_process(vm, "smaps_rollup");
    let kib = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().nth(1));
    kib.expect("the VM has ended").parse::<u64>().unwrap() >> 10
}

/// This ends at the latest when the VM reaches its time limit.
fn until(is_done: impl Fn() -> bool) {
    while !is_done() {
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn maps(vm: &Vm, snapshot: &Snapshot) -> bool {
    // The reply comes after the restore.
    vm.control().status();
    of_process(vm, "maps").contains(&snapshot.path("memory"))
}

/// The guest checks all its pages in each round.
fn goes_on(vm: &Vm) {
    let control = vm.control();
    let before = control.printed();
    until(|| control.printed() > before + 2);
}

#[test]
fn unused_memory_of_a_restored_vm_gets_huge_pages_and_is_in_the_next_snapshot() {
    if possible() && has_huge_pages() {
        let guest = start(Parts::new());
        guest.write32(8 * MIB, 1);
        guest.write32(10 * MIB, 2);
        assert_eq!(guest.read32(10 * MIB), 2);
        let guest = continued(&saved(guest.0), false);
        let unused = || (32..64).step_by(2).map(|mib| mib * MIB);
        unused().chain([8 * MIB]).for_each(|at| guest.write32(at, at));
        assert_eq!(guest.read32(8 * MIB), 8 * MIB);
        assert!(mib_of(&guest.0, "AnonHugePages") >= 32);
        // The page at 10 MiB was never touched in this VM.
        let guest = continued(&saved(guest.0), false);
        assert!(unused().chain([8 * MIB]).all(|at| guest.read32(at) == at));
        assert_eq!(guest.read32(10 * MIB), 2);
    }
}

#[test]
fn a_resumed_guest_gets_all_its_memory_back_in_huge_pages_while_it_writes() {
    if possible() && has_huge_pages() {
        let snapshot = saved(sweeping());
        let vm = continued(&snapshot, true).0;
        until(|| !maps(&vm, &snapshot));
        goes_on(&vm);
        assert!(mib_of(&vm, "AnonHugePages") >= SWEPT);
        let files = || fs::read_dir(format!("/proc/{}/fd", vm.process())).unwrap().flatten();
        let is_open =
            files().any(|fd| fs::read_link(fd.path()).is_ok_and(|to| to == snapshot.path("memory")));
        assert!(!is_open, "the file cannot be freed");
        goes_on(&continued(&saved(vm), true).0);
    }
}

#[test]
fn a_fork_gets_huge_pages_for_what_it_writes_and_shares_the_rest() {
    if possible() && has_huge_pages() {
        let snapshot = saved(sweeping());
        let vm = continued(&snapshot, false).0;
        until(|| mib_of(&vm, "AnonHugePages") >= SWEPT);
        goes_on(&vm);
        assert!(maps(&vm, &snapshot), "its code is no longer shared");
        goes_on(&continued(&saved(vm), false).0);
    }
}

#[test]
fn a_guest_that_writes_faster_than_it_is_copied_leaves_little_for_the_pause() {
    if possible() {
        let vm = sweeping();
        let (control, snapshot) = (vm.control(), Snapshot::nothing());
        let (file, mut left) = (snapshot.create("memory"), 0);
        let mut pieces = 0;
        let copied = pre_copy(|| {
            let Reply::PreCopied { left_bytes } = control.ask_with(&Request::PreCopy, &[file.as_raw_fd()]).0
            else {
                return Err(());
            };
            (left, pieces) = (left_bytes, pieces + 1);
            // On any host, the first round is too slow for the guest.
            if pieces == 1 {
                goes_on(&vm);
            }
            Ok(left)
        });
        assert_eq!(copied, Ok(()));
        assert!(left <= PRE_COPY_PIECE, "{left} bytes are left after {pieces} pieces");
        snapshot.fill(&control, SnapshotKind::Full);
        goes_on(&vm);
        goes_on(&continued(&snapshot, false).0);
    }
}

#[test]
fn a_snapshot_reads_unused_memory_only_while_some_of_the_vm_is_in_swap() {
    if possible() {
        let counter = tempfile::tempfile().unwrap();
        let mut parts = Parts::new();
        parts.config.swap_counter = Some(parts.give("swap", counter.try_clone().unwrap()));
        let guest = parts.start();
        guest.write32(8 * MIB, 1);
        assert_eq!(guest.read32(8 * MIB), 1);
        let faults = || -> u64 { of_process(&guest.0, "stat").split(' ').nth(9).unwrap().parse().unwrap() };
        let faults_with = |text: &str| {
            counter.set_len(0).unwrap();
            counter.write_all_at(text.as_bytes(), 0).unwrap();
            let before = faults();
            Snapshot::take(&guest.0.control(), SnapshotKind::Full);
            faults() - before
        };
        // The first snapshot also loads code.
        let [_, without, with] = ["0\n", "0\n", "4096\n"].map(faults_with);
        assert!(with > without + 8, "{with} and {without} page faults");
    }
}

#[test]
fn the_memory_of_a_guest_with_shared_files_is_the_given_file() {
    let Some(program) = blixard_needs::virtiofsd().filter(|_| possible()) else { return };
    let (folder, file) = (tempfile::tempdir().unwrap(), tempfile::tempfile().unwrap());
    let path = folder.path().join("socket");
    let mut daemon = Command::new(program);
    daemon.stdin(OwnedFd::from(UnixListener::bind(&path).unwrap()));
    daemon.args(["--fd=0", "--sandbox=none", "--log-level=off", "--shared-dir"]).arg(folder.path());
    let mut parts = Parts::new();
    let socket = parts.give("files", UnixStream::connect(path).unwrap());
    let mut daemon = daemon.spawn().unwrap();
    parts.config.file_systems.push(FileSystemConfig { tag: "files".into(), socket });
    parts.config.memory_file = Some(parts.give("shared", file.try_clone().unwrap()));
    let guest = parts.start();
    guest.write32(8 * MIB, 7);
    assert_eq!(guest.read32(8 * MIB), 7);
    let mut word = [0; 4];
    file.read_exact_at(&mut word, (8 * MIB).into()).unwrap();
    assert_eq!(u32::from_le_bytes(word), 7);
    guest.power_off();
    // It ends with its connection.
    daemon.wait().unwrap();
}
