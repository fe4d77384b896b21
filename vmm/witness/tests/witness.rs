//! The witness as a plain process, with faults that are put into it from outside.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::process::{Child, Command};
use std::time::Duration;

use blixard_witness::{Check, Observation, Outcomes, Testimony};
use serde::de::DeserializeOwned;
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_blixard-witness");

struct Process {
    child: Child,
    folder: String,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn folder() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn free_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn run<T: DeserializeOwned>(words: &[&str]) -> T {
    let output = Command::new(PROGRAM).args(words).output().unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn faults(outcomes: &Outcomes) -> Vec<String> {
    outcomes.iter().filter_map(|(check, it)| Some(format!("{check:?}: {}", it.fault.as_ref()?))).collect()
}

#[track_caller]
fn assert_fault(outcomes: &Outcomes, parts: &[&str]) {
    let faults = faults(outcomes);
    assert!(faults.len() == 1 && parts.iter().all(|part| faults[0].contains(part)), "{parts:?}: {faults:?}");
}

#[track_caller]
fn assert_sound(outcomes: &Outcomes, checks: &[Check]) {
    assert_eq!(outcomes.keys().copied().collect::<Vec<_>>(), checks);
    assert!(outcomes.values().all(|it| it.work > 0 && it.fault.is_none()), "{outcomes:?}");
}

impl Process {
    fn start(command: &str, folder: &TempDir, address: &str) -> Self {
        let folder = folder.path().to_str().unwrap().to_owned();
        Self {
            child: Command::new(PROGRAM).args([command, &folder, address, "600"]).spawn().unwrap(),
            folder,
        }
    }

    fn ask<T: DeserializeOwned>(&self, question: &str) -> T {
        run(&["ask", &self.folder, question])
    }

    fn outcomes(&self) -> Outcomes {
        self.ask::<Testimony>("now").outcomes
    }

    fn signal(&self, signal: i32) {
        // SAFETY: kill takes two integers. The child is not reaped, so its id is still its own.
        assert_eq!(unsafe { libc::kill(self.child.id().cast_signed(), signal) }, 0);
    }

    /// Returns when all threads have stopped.
    fn stop(&self) {
        self.signal(libc::SIGSTOP);
        wait_for_stop(self.child.id().cast_signed());
    }

    /// `None` if this machine lets no process debug its child.
    fn memory(&self) -> Option<File> {
        let file = File::options().read(true).write(true).open(format!("/proc/{}/mem", self.child.id()));
        blixard_needs::check(file.is_ok(), "ptrace").then(|| file.unwrap())
    }

    /// The address of the page that begins with this mark and place.
    fn page(&self, memory: &File, mark: &[u8], place: u64) -> u64 {
        let wanted = [mark, &place.to_le_bytes()].concat();
        let maps = fs::read_to_string(format!("/proc/{}/maps", self.child.id())).unwrap();
        let ranges = maps.lines().filter(|line| line.contains(" rw-p ")).map(|line| {
            let mut ends = line.split(['-', ' ']).map(|end| u64::from_str_radix(end, 16).unwrap());
            ends.next().unwrap()..ends.next().unwrap()
        });
        let mut head = [0; 16];
        let mut pages =
            ranges.filter(|range| range.end - range.start > 4 << 20).flat_map(|it| it.step_by(4096));
        pages.find(|at| memory.read_exact_at(&mut head, *at).is_ok() && head[..] == wanted).unwrap()
    }

    fn thread(&self, name: &str) -> i32 {
        let threads = fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap().flatten();
        let mut named =
            threads.filter(|it| fs::read_to_string(it.path().join("comm")).unwrap().trim() == name);
        named.next().unwrap().file_name().to_str().unwrap().parse().unwrap()
    }
}

fn wait_for_stop(id: i32) {
    // SAFETY: without a pointer for the status, waitpid writes nothing.
    assert_eq!(unsafe { libc::waitpid(id, std::ptr::null_mut(), libc::WUNTRACED | libc::__WALL) }, id);
}

/// A thread that is stopped by ptrace until this is dropped.
struct Traced(i32);

impl Traced {
    /// Sets of registers (`NT_PRSTATUS`, `NT_PRFPREG`, `NT_X86_XSTATE`).
    const GENERAL: usize = 1;
    const FLOATING: usize = 2;
    const EXTENDED: usize = 0x202;

    /// Stops the thread at a moment at which it holds its pattern: at `dec ecx` or the jump back to it.
    fn while_spinning(thread: i32, memory: &File) -> Self {
        loop {
            let traced = Self(thread);
            traced.request(libc::PTRACE_SEIZE, 0, &mut []);
            traced.request(libc::PTRACE_INTERRUPT, 0, &mut []);
            wait_for_stop(thread);
            let rip = &traced.get(Self::GENERAL)[std::mem::offset_of!(libc::user_regs_struct, rip)..][..8];
            let mut code = [0; 2];
            let is_read =
                memory.read_exact_at(&mut code, u64::from_le_bytes(rip.try_into().unwrap())).is_ok();
            if is_read && [[0xff, 0xc9], [0x75, 0xfc]].contains(&code) {
                return traced;
            }
            drop(traced);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns how many of the bytes the kernel has used.
    fn request(&self, request: i32, set: usize, bytes: &mut [u8]) -> usize {
        let mut vector = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() };
        let data = if bytes.is_empty() { std::ptr::null_mut() } else { &raw mut vector };
        // SAFETY: the requests of this file use at most the vector and its bytes, which are borrowed.
        let result = unsafe { libc::ptrace(request, self.0, set, data) };
        assert_eq!(result, 0, "request {request:#x}: {}", std::io::Error::last_os_error());
        vector.iov_len
    }

    fn get(&self, set: usize) -> Vec<u8> {
        let mut bytes = vec![0; 16 << 10];
        let length = self.request(libc::PTRACE_GETREGSET, set, &mut bytes);
        bytes.truncate(length);
        bytes
    }

    fn flip(&self, set: usize, offset: usize) {
        let mut bytes = self.get(set);
        bytes[offset] ^= 1;
        self.request(libc::PTRACE_SETREGSET, set, &mut bytes);
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        self.request(libc::PTRACE_DETACH, 0, &mut []);
    }
}

const OWN_CHECKS: [Check; 4] = [Check::Clock, Check::Memory, Check::Registers, Check::Disk];

#[test]
fn a_pause_is_measured_by_the_peer_and_is_no_fault() {
    let (folders, address) = ([folder(), folder()], free_address());
    let witness = Process::start("watch", &folders[0], &address);
    let peer = Process::start("follow", &folders[1], &address);
    let before: Testimony = witness.ask("now");
    assert_sound(&peer.ask::<Observation>("now").outcomes, &[Check::Stream]);
    witness.stop();
    std::thread::sleep(Duration::from_millis(400));
    witness.signal(libc::SIGCONT);
    let (after, seen): (Testimony, Observation) = (witness.ask("now"), peer.ask("now"));
    assert_sound(&after.outcomes, &OWN_CHECKS);
    assert_sound(&seen.outcomes, &[Check::Stream]);
    // On a busy machine, the peer may have read the last packet before the pause late.
    assert!(seen.silence_ms >= 200, "{seen:?}");
    assert_eq!((after.life, after.questions), (before.life, 2));
    assert!(after.flushed > before.flushed && after.monotonic_ms >= before.monotonic_ms + 400);
}

#[test]
fn a_connection_that_ends_is_a_fault_although_a_new_one_works() {
    let (folders, address) = ([folder(), folder(), folder(), folder()], free_address());
    let first = Process::start("watch", &folders[0], &address);
    let peer = Process::start("follow", &folders[1], &address);
    assert_sound(&peer.ask::<Observation>("now").outcomes, &[Check::Stream]);
    drop(first);
    let second = Process::start("watch", &folders[2], &address);
    assert_fault(&peer.ask::<Observation>("now").outcomes, &["Stream: records: the connection has ended"]);
    assert_sound(&peer.ask::<Observation>("now").outcomes, &[Check::Stream]);
    drop(second);
    let _third = Process::start("watch", &folders[3], &address);
    assert_sound(&peer.ask::<Observation>("anew").outcomes, &[Check::Stream]);
}

#[test]
fn one_changed_bit_of_a_page_is_found_once() {
    let folder = folder();
    let witness = Process::start("watch", &folder, &free_address());
    assert_sound(&witness.outcomes(), &OWN_CHECKS);
    let Some(memory) = witness.memory() else { return };
    // A page of the start, one that was added later, and one that the disk has written.
    for (mark, place) in [(b"WITNESSM", 8000), (b"WITNESSM", 9000), (b"WITNESSD", 0)] {
        witness.stop();
        let (last, mut byte) = (witness.page(&memory, mark, place) + 4095, [0]);
        memory.read_exact_at(&mut byte, last).unwrap();
        memory.write_all_at(&[byte[0] ^ 1], last).unwrap();
        witness.signal(libc::SIGCONT);
        assert_fault(&witness.outcomes(), &["Memory", &format!("number {place} has"), "at byte 4088"]);
    }
    assert_sound(&witness.outcomes(), &OWN_CHECKS);
}

#[test]
fn one_changed_bit_in_each_kind_of_register_is_found() {
    let folder = folder();
    let witness = Process::start("watch", &folder, &free_address());
    let thread = witness.thread(&format!("vcpu{}", witness.ask::<Testimony>("now").vcpus - 1));
    let Some(memory) = witness.memory() else { return };
    let mut cases = vec![
        (Traced::GENERAL, std::mem::offset_of!(libc::user_regs_struct, rbp), ": rbp has"),
        (Traced::GENERAL, std::mem::offset_of!(libc::user_regs_struct, r12), ": r12 has"),
        (Traced::FLOATING, 24, ": mxcsr has"),
        (Traced::FLOATING, 32 + 3 * 16, ": mm3 has"),
        (Traced::FLOATING, 160 + 7 * 16 + 8, "mm7 has"),
    ];
    let part = |number| std::arch::x86_64::__cpuid_count(0xd, number).ebx as usize;
    if is_x86_feature_detected!("avx") {
        cases.push((Traced::EXTENDED, part(2) + 15 * 16, "mm15 has"));
    }
    if is_x86_feature_detected!("avx512bw") {
        cases.push((Traced::EXTENDED, part(5) + 2 * 8 + 7, ": k2 has"));
        cases.push((Traced::EXTENDED, part(7) + 15 * 64 + 63, "word 7 of zmm31 has"));
    }
    for (set, offset, name) in cases {
        Traced::while_spinning(thread, &memory).flip(set, offset);
        assert_fault(&witness.outcomes(), &["Registers: vCPU", name]);
    }
}

#[test]
fn flushed_blocks_outlive_a_kill_and_a_lost_one_is_found() {
    let folder = folder();
    let last: Testimony = Process::start("watch", &folder, &free_address()).ask("last");
    let again = Process::start("watch", &folder, &free_address());
    let read = |life: u64, flushed: u64| -> Outcomes {
        run(&["read", &again.folder, &life.to_string(), &flushed.to_string()])
    };
    assert_sound(&read(last.life, last.flushed), &[Check::Disk]);
    let next = last.flushed + 1;
    assert_fault(&read(last.life, next), &["Disk", &format!("instead of {next}")]);
    assert_fault(&read(last.life ^ 1, next), &["Disk", "at byte 24"]);
    File::create(folder.path().join("blocks")).unwrap();
    assert_fault(&read(last.life, next), &["Disk"]);
}
