//! `clone3`, and what the new process does before it executes the program. Until then it shares the agent's
//! memory, because copying that takes longer with more VMs. So it makes only system calls on memory that was
//! prepared before: no allocation, no lock, no panic.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_long, c_ulong};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::{JailError, cores, prepare, setup};

/// Maximum number of descriptors of a process (`RLIMIT_NOFILE`): 32 vCPUs, 16 disks and 8 nics with their
/// event descriptors, and 256 connections.
const FILES_MAX: u64 = 1024;
/// The same for a VM with devices: each of their interrupt vectors has an event descriptor.
const FILES_WITH_DEVICES_MAX: u64 = 2 * FILES_MAX;
/// Maximum locked memory in bytes (`RLIMIT_MEMLOCK`): registered io_uring buffers.
const LOCKED_BYTES_MAX: u64 = 16 << 20;
/// Exit code of a process that could not set up its jail.
const EXIT_CODE: c_long = 127;

/// The parts of a [`JailCommand`](super::JailCommand) that are not descriptors.
pub struct Settings {
    pub arguments: Vec<CString>,
    pub identity: u32,
    pub file_bytes_max: u64,
    pub pinned_bytes: u64,
    pub ends_with_caller: bool,
    pub has_cgroup: bool,
    pub scheduler: cores::Scheduler,
}

/// The operation that has failed, and the error code.
type Failure = (&'static str, i32);

/// Everything that the new process needs, prepared before it exists.
struct Child<'a> {
    settings: &'a Settings,
    /// The descriptors that become 0, 1, 2, …
    targets: Vec<RawFd>,
    program: RawFd,
    /// Lowest number that is neither in use nor a target.
    free: RawFd,
    arguments: Vec<*const c_char>,
    limits: [(c_long, libc::rlimit64); 4],
    /// The new process writes this before it exits.
    failure: Cell<Option<Failure>>,
}

/// A limit of `most`, or the one of this process if that is lower: raising it would need CAP_SYS_RESOURCE.
fn limit(kind: Resource, number: c_long, most: u64) -> (c_long, libc::rlimit64) {
    let value = getrlimit(kind).map_or(most, |(_, hard)| hard.min(most));
    (number, libc::rlimit64 { rlim_cur: value, rlim_max: value })
}

/// The limit of locked memory. Pinned memory exceeds the agent's own limit, so it needs CAP_SYS_RESOURCE.
fn locked_limit(pinned_bytes: u64) -> (c_long, libc::rlimit64) {
    let (number, usual) =
        limit(Resource::RLIMIT_MEMLOCK, c_long::from(libc::RLIMIT_MEMLOCK), LOCKED_BYTES_MAX);
    let value = usual.rlim_max.saturating_add(pinned_bytes);
    (number, libc::rlimit64 { rlim_cur: value, rlim_max: value })
}

impl<'a> Child<'a> {
    fn new(settings: &'a Settings, targets: Vec<RawFd>, program: RawFd) -> Self {
        let count = RawFd::try_from(targets.len()).unwrap_or(RawFd::MAX);
        let free = targets.iter().copied().fold(program.max(count), RawFd::max).saturating_add(1);
        let mut arguments: Vec<*const c_char> = settings.arguments.iter().map(|word| word.as_ptr()).collect();
        arguments.push(std::ptr::null());
        let files_max = if settings.pinned_bytes == 0 { FILES_MAX } else { FILES_WITH_DEVICES_MAX };
        let limits = [
            limit(Resource::RLIMIT_NOFILE, c_long::from(libc::RLIMIT_NOFILE), files_max),
            limit(Resource::RLIMIT_CORE, c_long::from(libc::RLIMIT_CORE), 0),
            locked_limit(settings.pinned_bytes),
            limit(Resource::RLIMIT_FSIZE, c_long::from(libc::RLIMIT_FSIZE), settings.file_bytes_max),
        ];
        Self { settings, targets, program, free, arguments, limits, failure: Cell::new(None) }
    }
}

/// `struct clone_args` (include/uapi/linux/sched.h, size 88: with `cgroup`).
#[repr(C)]
#[derive(Default)]
struct CloneArgs {
    flags: u64,
    pidfd: u64,
    child_tid: u64,
    parent_tid: u64,
    exit_signal: u64,
    stack: u64,
    stack_size: u64,
    tls: u64,
    set_tid: u64,
    set_tid_size: u64,
    cgroup: u64,
}

/// `CLONE_INTO_CGROUP` does not fit the type that libc gives the other flags.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

fn unsigned(flags: i32) -> u64 {
    u64::from(flags.cast_unsigned())
}

/// Starts a process, and waits until it has executed the program. Returns its process id and pidfd.
/// `descriptors` are the program, the cgroup if there is one, and then those that become 0, 1, 2, …
/// The process gets new namespaces, except that it shares the network namespace of this thread.
pub fn start(settings: &Settings, descriptors: &[OwnedFd]) -> Result<(i32, OwnedFd), JailError> {
    let mut numbers = descriptors.iter().map(AsRawFd::as_raw_fd);
    let program = numbers.next().unwrap_or(-1);
    let cgroup = settings.has_cgroup.then(|| numbers.next().unwrap_or(-1));
    let child = Child::new(settings, numbers.collect(), program);
    let (pid, pidfd) = clone_into(cgroup, &child).map_err(prepare("start a process"))?;
    let Some((step, errno)) = child.failure.get() else { return Ok((pid, pidfd)) };
    end(pid);
    Err(setup(step)(Errno::from_raw(errno)))
}

/// Kills and reaps a child that nothing else knows of.
pub fn end(pid: i32) {
    // Both calls fail only if it is gone already.
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL).and_then(|()| waitpid(Pid::from_raw(pid), None));
}

fn clone_into(cgroup: Option<RawFd>, child: &Child) -> io::Result<(i32, OwnedFd)> {
    let mut pidfd: RawFd = -1;
    let namespaces = libc::CLONE_NEWNS
        | libc::CLONE_NEWPID
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWCGROUP;
    let mut args = CloneArgs {
        flags: unsigned(namespaces | libc::CLONE_PIDFD | libc::CLONE_VM | libc::CLONE_VFORK),
        pidfd: (&raw mut pidfd).expose_provenance() as u64,
        exit_signal: unsigned(libc::SIGCHLD),
        ..CloneArgs::default()
    };
    if let Some(cgroup) = cgroup {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = unsigned(cgroup);
    }
    let answer: c_long;
    // SAFETY: this is a vfork: the kernel suspends this thread until the new process has executed a program
    // or has ended. That process uses the free part of this stack, and never returns from `run_child`, so it
    // changes no frame of this thread. It writes only `child.failure` and this thread's `errno`, allocates
    // nothing and takes no lock. The kernel writes one descriptor to `pidfd`, which outlives the call.
    unsafe {
        std::arch::asm!(
            "syscall",
            "test rax, rax",
            "jnz 2f",
            "mov rdi, rdx",
            "call {run}",
            "2:",
            run = sym run_child,
            inout("rax") libc::SYS_clone3 => answer,
            in("rdi") &raw const args,
            in("rsi") size_of::<CloneArgs>(),
            in("rdx") child,
            clobber_abi("C"),
        );
    }
    let pid = i32::try_from(answer).map_err(io::Error::other)?;
    if pid < 0 {
        return Err(io::Error::from_raw_os_error(-pid));
    }
    // SAFETY: the kernel has just created this descriptor for us, and nothing else uses it.
    Ok((pid, unsafe { OwnedFd::from_raw_fd(pidfd) }))
}

/// An argument of a system call: a number, or memory that is borrowed while the call runs.
#[derive(Clone, Copy)]
enum Arg<'a> {
    Number(c_long),
    Flags(c_ulong),
    Text(&'a CStr),
    Words(&'a [*const c_char]),
    Limit(&'a libc::rlimit64),
    Mask(&'a u64),
    Null,
}

use Arg::{Flags, Limit, Mask, Null, Number, Text, Words};

fn fd(number: RawFd) -> Arg<'static> {
    Number(c_long::from(number))
}

/// One system call of the new process. All calls only read the memory that they are given.
fn call(number: c_long, args: [Arg; 5]) -> Result<c_long, i32> {
    let [a, b, c, d, e] = args.map(|arg| match arg {
        Number(n) => n,
        Flags(n) => n.cast_signed(),
        Text(text) => text.as_ptr() as c_long,
        Words(words) => words.as_ptr() as c_long,
        Limit(limit) => std::ptr::from_ref(limit) as c_long,
        Mask(mask) => std::ptr::from_ref(mask) as c_long,
        Null => 0,
    });
    // SAFETY: each pointer comes from a reference that lives until the call returns. The calls in this file
    // only read what they are given. `Words` ends with a null pointer, and its words live as long.
    let answer = unsafe { libc::syscall(number, a, b, c, d, e) };
    if answer == -1 { Err(Errno::last_raw()) } else { Ok(answer) }
}

extern "C" fn run_child(child: &Child) -> ! {
    let Err(failure) = set_up_jail(child);
    child.failure.set(Some(failure));
    loop {
        let _ = call(libc::SYS_exit_group, [Number(EXIT_CODE), Null, Null, Null, Null]);
    }
}

/// Runs all setup steps in order. Returns only if one fails.
fn set_up_jail(child: &Child) -> Result<!, Failure> {
    let at = |step: &'static str| move |errno: i32| (step, errno);
    pass_descriptors(child).map_err(at("hand over descriptors"))?;

    let no_signal = 0_u64;
    let set = [Number(c_long::from(libc::SIG_SETMASK)), Mask(&no_signal), Null, Number(8), Null];
    call(libc::SYS_rt_sigprocmask, set).map_err(at("unblock signals"))?;
    call(libc::SYS_setsid, [Null; 5]).map_err(at("start a session"))?;
    call(libc::SYS_sethostname, [Text(c"vm"), Number(2), Null, Null, Null])
        .map_err(at("set its host name"))?;

    for (number, value) in &child.limits {
        let args = [Number(0), Number(*number), Limit(value), Null, Null];
        call(libc::SYS_prlimit64, args).map_err(at("set its limits"))?;
    }

    cores::separate(child.settings.scheduler).map_err(|errno| ("get cores of its own", errno as i32))?;

    call(libc::SYS_setgroups, [Null; 5]).map_err(at("drop its supplementary groups"))?;
    for capability in 0..64 {
        let drop = [fd(libc::PR_CAPBSET_DROP), Number(capability), Null, Null, Null];
        match call(libc::SYS_prctl, drop) {
            Ok(_) => {}
            // The previous capability was the last one of this kernel.
            Err(libc::EINVAL) => break,
            Err(errno) => return Err(("empty its bounding set", errno)),
        }
    }
    let id = Number(c_long::from(child.settings.identity));
    call(libc::SYS_setresgid, [id, id, id, Null, Null]).map_err(at("switch to the VM's user"))?;
    call(libc::SYS_setresuid, [id, id, id, Null, Null]).map_err(at("switch to the VM's user"))?;
    if child.settings.ends_with_caller {
        // After the switch to the user, which would clear it.
        let signal = [fd(libc::PR_SET_PDEATHSIG), fd(libc::SIGKILL), Null, Null, Null];
        call(libc::SYS_prctl, signal).map_err(at("tie its life to the agent"))?;
    }
    let no_new = [fd(libc::PR_SET_NO_NEW_PRIVS), Number(1), Null, Null, Null];
    call(libc::SYS_prctl, no_new).map_err(at("set no_new_privs"))?;

    let environment = [std::ptr::null()];
    let program = fd(child.free);
    let words = [program, Text(c""), Words(&child.arguments), Words(&environment), fd(libc::AT_EMPTY_PATH)];
    match call(libc::SYS_execveat, words) {
        Err(errno) => Err(("execute the program", errno)),
        Ok(_) => Err(("execute the program", 0)),
    }
}

/// Gives the descriptors their numbers and closes all others. First copies everything above all numbers that
/// are needed, because a target may be the number of another source. The program stays there, and closes when
/// it runs.
fn pass_descriptors(child: &Child) -> Result<(), i32> {
    let keep = fd(libc::O_CLOEXEC);
    let (program, above) = (child.free, child.free.saturating_add(1));
    call(libc::SYS_dup3, [fd(child.program), fd(program), keep, Null, Null])?;
    let mut high = above;
    for source in &child.targets {
        call(libc::SYS_dup3, [fd(*source), fd(high), keep, Null, Null])?;
        high = high.saturating_add(1);
    }
    let mut target = 0;
    for copy in above..high {
        call(libc::SYS_dup3, [fd(copy), fd(target), Null, Null, Null])?;
        target = target.saturating_add(1);
    }
    let last = Flags(c_ulong::from(u32::MAX));
    call(libc::SYS_close_range, [fd(target), fd(program.saturating_sub(1)), Null, Null, Null])?;
    call(libc::SYS_close_range, [fd(above), last, Null, Null, Null])?;
    Ok(())
}
