//! Snapshots and restores of whole VMs: a guest continues where it was, without loss or repetition. An
//! invalid snapshot is refused with the section and the reason.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};

use blixard_vmm_api::control::{Phase, Reply, Request};
use blixard_vmm_api::snapshot::{SnapshotKind, SnapshotMade};
use tempfile::TempDir;

use crate::code;
use crate::puppet::Parts;
use crate::vm::{Control, Ended, Vm, possible};

/// State and memory file of a snapshot.
pub struct Snapshot {
    directory: TempDir,
}

impl Snapshot {
    /// An empty folder for the files.
    pub fn nothing() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    pub fn take(control: &Control, kind: SnapshotKind) -> (Self, SnapshotMade) {
        let snapshot = Self::nothing();
        let made = snapshot.fill(control, kind);
        (snapshot, made)
    }

    pub fn fill(&self, control: &Control, kind: SnapshotKind) -> SnapshotMade {
        let files = ["state", "memory"].map(|name| self.create(name));
        match control.ask_with(&Request::Snapshot(kind), &files.each_ref().map(AsRawFd::as_raw_fd)) {
            (Reply::Snapshot(made), _) => made,
            (other, _) => panic!("{other:?} instead of a snapshot"),
        }
    }

    /// Takes a full snapshot whose memory is copied ahead. Calls `between` after each piece.
    pub fn take_with_pre_copy(control: &Control, mut between: impl FnMut()) -> (Self, SnapshotMade) {
        let snapshot = Self::nothing();
        pre_copy(control, &[snapshot.create("memory").as_raw_fd()], &mut between);
        let made = snapshot.fill(control, SnapshotKind::Full);
        (snapshot, made)
    }

    pub fn create(&self, name: &str) -> File {
        let path = self.directory.path().join(name);
        File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
    }

    pub fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().unwrap().to_owned()
    }

    /// The same files, opened.
    pub fn open(&self) -> [OwnedFd; 2] {
        ["state", "memory"].map(|name| File::open(self.path(name)).unwrap().into())
    }

    fn files(&self) -> String {
        format!("{},{}", self.path("state"), self.path("memory"))
    }
}

/// Copies memory ahead until the rest no longer shrinks. Does so twice, to copy also what changed after the
/// first time.
pub fn pre_copy(control: &Control, beside: &[i32], between: &mut dyn FnMut()) {
    for _ in 0..2 {
        let mut left = u64::MAX;
        loop {
            match control.ask_with(&Request::PreCopy, beside) {
                (Reply::PreCopied { left_bytes }, _) if left_bytes < left => left = left_bytes,
                (Reply::PreCopied { .. }, _) => break,
                (other, _) => panic!("{other:?} instead of a copy"),
            }
            between();
        }
    }
}

pub fn restore(snapshot: &Snapshot, more: &[&str]) -> Vm {
    Vm::run_without_kernel(&[&["--restore", &snapshot.files(), "--control", "DIR/control"], more].concat())
}

/// A VM that prints letters and has printed at least a hundred.
pub fn letters(more: &[&str]) -> Vm {
    // Make the kernel as large as real ones, so that it is mapped.
    let kernel = code::prints_letters().elf_of(300_000);
    let vm = Vm::run_file(&kernel, &[&["--control", "DIR/control"], more].concat());
    hundred(&vm);
    vm
}

/// Waits for a hundred letters, after which the guest has read and written each of its pages.
pub fn hundred(vm: &Vm) {
    (0..4).for_each(|_| vm.wait_for(b'Z'));
}

pub fn kill(vm: Vm) -> Ended {
    vm.control().send(&serde_json::to_vec(&Request::Kill).unwrap());
    let end = vm.end();
    assert_eq!((end.code, end.problems.as_str()), (Some(7), ""));
    end
}

/// Checks that the letters of `text` are in sequence, beginning with `first` if it is given. Returns the
/// letter that must follow.
#[track_caller]
pub fn next(text: &str, first: Option<u8>) -> u8 {
    let mut expected = first.unwrap_or(b'A');
    for letter in text.bytes() {
        assert_eq!(char::from(letter), char::from(expected), "in {text}");
        expected = if letter == b'Z' { b'A' } else { letter + 1 };
    }
    expected
}

#[test]
fn a_guest_continues_from_a_full_snapshot() {
    if possible() {
        for more in [&[] as &[&str], &["--merge"], &["--fork-ready"], &["--thp", "--track-writes"]] {
            let vm = letters(more);
            let control = vm.control();
            assert_eq!(control.ask(&Request::Pause), Reply::Done);
            let (snapshot, made) = Snapshot::take(&control, SnapshotKind::Full);
            // The snapshot has 64 pages of counters and a few from the boot, not all 128 MiB.
            assert!((64 * 4096..2 << 20).contains(&made.memory_bytes), "{made:?}");
            assert_eq!((made.pause_us, control.status().phase), (None, Phase::Paused));
            let behind = next(&kill(vm).output, None);
            for _ in 0..2 {
                let again = restore(&snapshot, &[]);
                hundred(&again);
                next(&kill(again).output, Some(behind));
            }
        }
    }
}

#[test]
fn a_snapshot_is_consistent_even_if_the_guest_writes_while_it_is_copied() {
    if possible() {
        for more in [&[] as &[&str], &["--merge"], &["--fork-ready"], &["--write-rings", "--track-writes"]] {
            let vm = letters(more);
            let control = vm.control();
            let (snapshot, made) = Snapshot::take_with_pre_copy(&control, || hundred(&vm));
            assert!(made.pause_us.is_some() && made.memory_bytes >= 64 * 4096, "{made:?}");
            // The copy ahead was only for this snapshot. A later one must have all memory.
            hundred(&vm);
            control.ask(&Request::Pause);
            let (later, _) = Snapshot::take(&control, SnapshotKind::Full);
            let behind = next(&kill(vm).output, None);
            let again = restore(&later, &[]);
            hundred(&again);
            next(&kill(again).output, Some(behind));
            let again = restore(&snapshot, &[]);
            hundred(&again);
            let output = kill(again).output;
            next(&output, output.bytes().next());
        }
    }
}

#[test]
fn memory_is_precopied_for_one_file_until_the_vm_is_resumed() {
    if possible() {
        let vm = letters(&[]);
        let control = vm.control();
        let (pipe, _other) = std::io::pipe().unwrap();
        let (reply, _) = control.ask_with(&Request::PreCopy, &[pipe.as_raw_fd()]);
        assert!(matches!(&reply, Reply::Refused { reason } if reason.contains("regular file")), "{reply:?}");
        for resumed in [false, true] {
            let elsewhere = tempfile::tempfile().unwrap();
            let (reply, _) = control.ask_with(&Request::PreCopy, &[elsewhere.as_raw_fd()]);
            assert!(matches!(reply, Reply::PreCopied { .. }), "{reply:?}");
            if resumed {
                control.ask(&Request::Resume);
            }
            hundred(&vm);
            control.ask(&Request::Pause);
            let (snapshot, made) = Snapshot::take(&control, SnapshotKind::Full);
            assert!(made.memory_bytes >= 64 * 4096, "{made:?}");
            control.ask(&Request::Resume);
            let again = restore(&snapshot, &[]);
            hundred(&again);
            let output = kill(again).output;
            next(&output, output.bytes().next());
        }
        next(&kill(vm).output, None);
    }
}

#[test]
fn a_running_vm_continues_after_its_snapshot_and_reports_the_downtime() {
    if possible() {
        let vm = letters(&["--vcpus", "2"]);
        let (snapshot, made) = Snapshot::take(&vm.control(), SnapshotKind::Full);
        assert!(made.pause_us.is_some_and(|pause| pause > 0));
        hundred(&vm);
        next(&kill(vm).output, None);
        // Agents give each VM a balloon, also those whose snapshot has none.
        let again = restore(&snapshot, &["--balloon", "0,reporting"]);
        hundred(&again);
        let output = kill(again).output;
        next(&output, output.bytes().next());
    }
}

#[test]
fn a_snapshot_without_its_files_is_refused() {
    if possible() {
        let (vm, file) = (letters(&[]), tempfile::tempfile().unwrap());
        for beside in [&[] as &[i32], &[file.as_raw_fd()]] {
            let (reply, _) = vm.control().ask_with(&Request::Snapshot(SnapshotKind::Full), beside);
            assert!(matches!(&reply, Reply::Refused { reason } if reason.contains("two descriptors")));
        }
        hundred(&vm);
        next(&kill(vm).output, None);
    }
}

/// Starts a child of a fork without devices, with the files that [`Parts::going_on`] takes.
fn child(files: &[OwnedFd], vcpus: u8, memory_mib: u32) -> Vm {
    let mut parts = Parts::going_on(files);
    (parts.config.vcpus, parts.config.memory_mib) = (vcpus, memory_mib);
    parts.start().0
}

/// The files of a new snapshot.
pub fn fork(control: &Control) -> [OwnedFd; 2] {
    Snapshot::take(control, SnapshotKind::Full).0.open()
}

#[test]
fn forks_and_parent_continue_from_the_same_state_and_diverge() {
    for more in [&[] as &[&str], &["--merge"]] {
        if !possible() {
            return;
        }
        let parent = letters(&[&["--memory", "64"], more].concat());
        let control = parent.control();
        control.ask(&Request::Pause);
        let files = fork(&control);
        let children: Vec<Vm> = (0..3).map(|_| child(&files, 1, 64)).collect();
        children.iter().for_each(hundred);
        control.ask(&Request::Resume);
        hundred(&parent);
        control.ask(&Request::Pause);
        let second = fork(&control);
        let later = child(&second, 1, 64);
        let in_child = children[0].control();
        in_child.ask(&Request::Pause);
        let third = fork(&in_child);
        let grandchild = child(&third, 1, 64);
        hundred(&later);
        hundred(&grandchild);
        let behind_second = next(&kill(parent).output, None);
        next(&kill(later).output, Some(behind_second));
        let mut outputs = children.into_iter().map(|child| kill(child).output);
        let first = outputs.next().unwrap();
        let start = first.bytes().next();
        let behind_third = next(&first, start);
        outputs.for_each(|output| assert_eq!((next(&output, start), output.bytes().next()).1, start));
        next(&kill(grandchild).output, Some(behind_third));
    }
}

#[test]
fn a_timer_continues_after_a_restore() {
    if possible() {
        let vm = Vm::run(code::ticks(), &["--control", "DIR/control"]);
        (0..3).for_each(|_| vm.wait_for(b't'));
        let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
        (0..3).for_each(|_| vm.wait_for(b't'));
        kill(vm);
        let again = restore(&snapshot, &[]);
        (0..5).for_each(|_| again.wait_for(b't'));
        assert!(kill(again).output.bytes().all(|byte| byte == b't'));
    }
}

#[test]
fn a_vm_restored_as_paused_waits_until_it_is_resumed() {
    if possible() {
        let vm = letters(&[]);
        let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
        kill(vm);
        let again = restore(&snapshot, &["--paused"]);
        let control = again.control();
        assert_eq!((control.status().phase, control.printed()), (Phase::Paused, 0));
        control.ask(&Request::Resume);
        hundred(&again);
        kill(again);
    }
}

/// The sections of a state file: name, offset of the content, its length.
pub fn sections(state: &[u8]) -> Vec<(String, usize, usize)> {
    let (mut at, mut found) = (24, vec![]);
    while at < state.len() {
        let (name, length) =
            (usize::from(state[at]), u32::from_le_bytes(state[at + 4..at + 8].try_into().unwrap()));
        let content = at + 8 + name;
        found.push((String::from_utf8(state[at + 8..content].to_vec()).unwrap(), content, length as usize));
        at = content + length as usize + 4;
    }
    found
}

/// Corrects the checksum of the section whose content is at `content`.
pub fn seal(state: &mut [u8], name: &str, content: usize, length: usize) {
    let crc = crc32c::crc32c(&state[content - name.len() - 8..content + length]);
    state[content + length..content + length + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Restores a snapshot with this state. Returns how it was refused; `None` if it was not.
pub fn refusal(snapshot: &Snapshot, state: &[u8]) -> Option<Ended> {
    std::fs::write(snapshot.path("state"), state).unwrap();
    let vm = restore(snapshot, &["--rng", "--paused"]);
    if let Some(control) = vm.try_control() {
        // The VMM may end before this request.
        let _ = control.try_ask(&Request::Kill);
    }
    let end = vm.end();
    assert!(matches!(end.code, Some(2 | 3 | 7)), "{end:?}");
    assert!(!end.problems.contains("panicked"), "{end:?}");
    assert_eq!(end.output, "", "a refused guest ran");
    (end.code != Some(7)).then_some(end)
}

#[test]
fn a_malicious_snapshot_never_causes_a_panic() {
    if possible() {
        let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control", "--rng", "--memory", "16"]);
        hundred(&vm);
        let (snapshot, _) = Snapshot::take(&vm.control(), SnapshotKind::Full);
        kill(vm);
        let state = std::fs::read(snapshot.path("state")).unwrap();
        let refused = |state: &[u8], reason: &str| {
            let end = refusal(&snapshot, state).expect(reason);
            assert!(end.problems.contains(reason), "{reason}: {end:?}");
        };
        refused(&[], "header: too short");
        refused(&state[..state.len() - 1], "header: gives a length");
        let mut newer = state.clone();
        newer[8] = 2;
        refused(&newer, "header: version 2");
        let mut noticed = std::collections::BTreeSet::new();
        for (name, content, length) in sections(&state) {
            let mut damaged = state.clone();
            damaged[content + length / 2] ^= 1;
            refused(&damaged, &format!("section {name}: checksum"));
            // With a correct checksum the VMM reads the content itself. Change the first, the middle and the
            // last byte, and some in between.
            for place in [0, 1, length / 3, length / 2, length - 1] {
                let mut changed = state.clone();
                changed[content + place] ^= 0x55;
                seal(&mut changed, &name, content, length);
                // Many changes only affect the guest. A refusal must name the section. The exception is
                // `machine`: the front end takes the shape of the machine from the snapshot, and refuses
                // impossible values itself.
                if let Some(end) = refusal(&snapshot, &changed) {
                    assert!(end.problems.contains(&name) || name == "machine", "{name}+{place}: {end:?}");
                    noticed.insert(name.clone());
                }
            }
        }
        for name in ["machine", "memory", "cpu", "vcpu.0", "dev.rng"] {
            assert!(noticed.contains(name), "no change of {name} was noticed, only of {noticed:?}");
        }
        let short = File::options().write(true).open(snapshot.path("memory")).unwrap();
        short.set_len(1 << 20).unwrap();
        refused(&state, "memory file: 1048576 bytes");
    }
}

#[test]
fn a_snapshot_of_a_vm_with_another_configuration_is_refused() {
    if possible() {
        let vm = Vm::run(code::prints_letters(), &["--control", "DIR/control", "--rng"]);
        hundred(&vm);
        let files = fork(&vm.control());
        let end = child(&files, 1, 128).end();
        assert!(end.problems.contains("section machine: device rng is not configured"), "{end:?}");
        let end = child(&files, 2, 128).end();
        assert!(end.problems.contains("section machine: 1 vCPUs, 2 are configured"), "{end:?}");
        let end = child(&files, 1, 64).end();
        assert!(end.problems.contains("bytes of memory"), "{end:?}");
        kill(vm);
    }
}
