//! What a program in the jail of a VMM cannot do. This file is also that program. The jail needs root.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "a failed test is what they are for")]

use std::ffi::CStr;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd, FromRawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent::jail::{FIRST_DESCRIPTOR, JailCommand, JailError, JailedProcess, Program, start};
use blixard_agent::process;
use libtest_mimic::{Arguments, Trial};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

const LIMIT: u64 = 3 << 20;

/// Names and functions of the tests.
macro_rules! tests {
    ($($name:ident),+ $(,)?) => { [$((stringify!($name), $name as fn())),+] };
}

fn main() {
    match std::env::args().nth(1).as_deref() {
        Some("fill") => return fill(),
        Some("cookies") => return write_cookies(),
        _ => {}
    }
    let tests = tests![
        a_program_that_writes_without_end_cannot_fill_the_disk,
        each_jail_has_a_cookie_for_core_scheduling_that_its_threads_inherit,
        a_jail_without_cores_of_its_own_starts_only_if_the_kernel_has_none_to_give,
        a_jail_asks_for_no_cookie_while_the_host_has_loaded_a_scheduler,
    ];
    let trial = |(name, test): (&str, fn())| {
        Trial::test(name, move || {
            if blixard_needs::root() {
                test();
            }
            Ok(())
        })
    };
    libtest_mimic::run(&Arguments::from_args(), tests.map(trial).into()).exit();
}

fn fill() {
    // SAFETY: this is the first passed descriptor, and nothing else in this process uses it.
    let mut log = unsafe { File::from_raw_fd(FIRST_DESCRIPTOR) };
    for _ in 0..64 {
        if log.write_all(&[b'x'; 1 << 20]).is_err() {
            std::process::exit(9);
        }
    }
}

/// The cookie of this thread; 0 if it has none.
fn cookie() -> nix::Result<u64> {
    let (mut cookie, zero) = (0u64, 0u64);
    // SAFETY: `PR_SCHED_CORE_GET`, which is 0, writes eight bytes to the last argument.
    Errno::result(unsafe { libc::prctl(libc::PR_SCHED_CORE, zero, zero, zero, &raw mut cookie) })
        .map(|_| cookie)
}

/// Writes the cookies of two threads. It stays until the other side closes, because the kernel may use the
/// number of a freed cookie again.
fn write_cookies() {
    // SAFETY: this is the first passed descriptor, and nothing else in this process uses it.
    let mut socket = unsafe { UnixStream::from_raw_fd(FIRST_DESCRIPTOR) };
    for cookie in [cookie(), thread::spawn(cookie).join().unwrap()] {
        socket.write_all(&cookie.unwrap_or(0).to_le_bytes()).unwrap();
    }
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
}

fn jailed(root: &Path, task: &CStr, descriptor: BorrowedFd) -> Result<JailedProcess, JailError> {
    start(&JailCommand {
        program: &Program::load(&std::env::current_exe().unwrap()).unwrap(),
        arguments: vec![c"blixard-vmm".into(), task.into()],
        cgroup: None,
        root,
        identity: 700_000,
        file_bytes_max: LIMIT,
        pinned_bytes: 0,
        ends_with_caller: false,
        descriptors: vec![descriptor],
    })
}

fn outcome(jailed: &JailedProcess) -> String {
    assert!(process::wait_until(&jailed.pidfd, Instant::now() + Duration::from_secs(20)));
    process::outcome(&jailed.pidfd).unwrap()
}

fn a_program_that_writes_without_end_cannot_fill_the_disk() {
    let (root, log) = (tempfile::tempdir().unwrap(), tempfile::tempfile().unwrap());
    assert_eq!(outcome(&jailed(root.path(), c"fill", log.as_fd()).unwrap()), "exit code 9");
    assert_eq!(log.metadata().unwrap().len(), LIMIT);
}

fn each_jail_has_a_cookie_for_core_scheduling_that_its_threads_inherit() {
    if cookie().is_err() {
        return blixard_needs::missing_optional("core scheduling, and cores with two threads");
    }
    let root = tempfile::tempdir().unwrap();
    let [(_first, one), (_second, other)] = [(); 2].map(|()| {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        jailed(root.path(), c"cookies", theirs.as_fd()).unwrap();
        drop(theirs);
        let [main, thread] = [(); 2].map(|()| {
            let mut bytes = [0; 8];
            ours.read_exact(&mut bytes).unwrap();
            u64::from_le_bytes(bytes)
        });
        assert_eq!(main, thread);
        (ours, main)
    });
    assert!(one != 0 && other != 0 && one != other, "{one:#x}, {other:#x}");
    assert_eq!(cookie(), Ok(0));
}

/// Makes `PR_SCHED_CORE` fail for this thread, and for the threads and processes that it starts.
fn refuse_cookies(errno: i32) {
    let step = |code: u32, jf, k| libc::sock_filter { code: code.try_into().unwrap(), jt: 0, jf, k };
    let (load, compare) = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, libc::BPF_JMP | libc::BPF_JEQ);
    let mut steps = [
        // The number of the system call is at offset 0, its first argument at 16.
        step(load, 0, 0),
        step(compare, 3, libc::SYS_prctl.try_into().unwrap()),
        step(load, 0, 16),
        step(compare, 1, libc::PR_SCHED_CORE.unsigned_abs()),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | errno.unsigned_abs()),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let filter = libc::sock_fprog { len: steps.len().try_into().unwrap(), filter: steps.as_mut_ptr() };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel only reads the filter and its steps, which outlive the call.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const filter) }, 0);
}

/// How a jailed process ends where sched_ext has this state, and cookies are refused with `errno`.
fn start_on(state: &'static str, errno: i32) -> String {
    let attempt = thread::spawn(move || {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("tmpfs"), "/sys/kernel", Some("tmpfs"), MsFlags::empty(), none).unwrap();
        std::fs::create_dir("/sys/kernel/sched_ext").unwrap();
        std::fs::write("/sys/kernel/sched_ext/state", state).unwrap();
        refuse_cookies(errno);
        let (root, log) = (tempfile::tempdir().unwrap(), tempfile::tempfile().unwrap());
        jailed(root.path(), c"fill", log.as_fd()).map(|jailed| outcome(&jailed))
    });
    attempt.join().unwrap().unwrap_or_else(|error| error.to_string())
}

fn a_jail_without_cores_of_its_own_starts_only_if_the_kernel_has_none_to_give() {
    assert_eq!([libc::EINVAL, libc::ENODEV].map(|errno| start_on("disabled\n", errno)), ["exit code 9"; 2]);
    assert_eq!(start_on("disabled\n", libc::ENOMEM), "the jailed process could not get cores of its own");
}

fn a_jail_asks_for_no_cookie_while_the_host_has_loaded_a_scheduler() {
    assert_eq!(start_on("enabled\n", libc::ENOMEM), "exit code 9");
}
