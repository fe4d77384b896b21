//! Applies limits and drops capabilities in a child, before it executes its program.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use blixard_vmm_api::process::ProcessSettings;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::stat::Mode;

/// Soft and hard limit of open files, as in Docker 29. Some programs close all descriptors up to the soft
/// limit or allocate memory for each of them.
const OPEN_FILES: [u64; 2] = [1024, 524_288];
/// With -1000 the kernel would find no process to kill, and panic.
const OOM_SCORE_MIN: i32 = -999;
/// Lists the members of the cgroup that [`limit_processes`] creates.
const MEMBERS: &CStr = c"/sys/fs/cgroup/workload/cgroup.procs";

/// Creates the cgroup for programs with a limit of processes.
///
/// # Errors
/// The kernel has no such controller.
pub fn limit_processes(most: u32) -> io::Result<()> {
    /// The kernel refuses more (`PID_MAX_LIMIT`).
    const HIGHEST: u32 = 4 << 20;
    std::fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+pids")?;
    std::fs::create_dir_all("/sys/fs/cgroup/workload")?;
    std::fs::write("/sys/fs/cgroup/workload/pids.max", most.min(HIGHEST).to_string())
}

/// Gives the child of `command` these settings. It must still be root at this step.
pub fn apply(command: &mut Command, settings: &ProcessSettings) {
    let (limits, dropped) = (limits(settings), settings.dropped_capabilities());
    let score = settings.oom_score_adj.map(|score| score.max(OOM_SCORE_MIN).to_string());
    let (joins, no_new_privileges) = (settings.pids_limit.is_some(), settings.no_new_privileges);
    let steps = move || {
        if joins {
            // The kernel refuses this if the workload is an init that has divided the cgroup.
            allow(Errno::EBUSY, write(MEMBERS, "0"))?;
        }
        if let Some(score) = &score {
            write(c"/proc/self/oom_score_adj", score)?;
        }
        for (resource, [soft, hard]) in &limits {
            let limit = libc::rlimit { rlim_cur: *soft, rlim_max: *hard };
            // SAFETY: setrlimit reads one rlimit, which outlives the call.
            Errno::result(unsafe { libc::setrlimit(*resource, &raw const limit) })?;
        }
        // When root executes a program, it gets the capabilities of the bounding set (capabilities(7)).
        for number in (0..64_u64).filter(|number| dropped & (1 << *number) != 0) {
            // SAFETY: PR_CAPBSET_DROP takes integers only.
            let result = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, number, 0_u64, 0_u64, 0_u64) };
            // The kernel has fewer than 64 capabilities.
            allow(Errno::EINVAL, Errno::result(result).map(drop))?;
        }
        if no_new_privileges {
            nix::sys::prctl::set_no_new_privs()?;
        }
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes system calls only (open, write, close, setrlimit,
    // prctl): it takes no lock and allocates nothing. Its values were allocated before the fork.
    unsafe { command.pre_exec(steps) };
}

/// The soft and the hard limit by the number of the resource.
fn limits(settings: &ProcessSettings) -> BTreeMap<libc::c_int, [u64; 2]> {
    let given = settings.ulimits.iter().filter_map(|limit| Some((limit.resource()?.into(), limit.values())));
    let mut limits: BTreeMap<libc::c_int, [u64; 2]> = given.collect();
    // Init has as many as the kernel allows.
    let most = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(_, hard)| hard);
    let files = limits.entry(libc::RLIMIT_NOFILE).or_insert(OPEN_FILES);
    *files = files.map(|count| count.min(most));
    limits
}

fn write(path: &CStr, text: &str) -> nix::Result<()> {
    let file = open(path, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
    nix::unistd::write(&file, text.as_bytes()).map(drop)
}

fn allow(harmless: Errno, result: nix::Result<()>) -> nix::Result<()> {
    if result == Err(harmless) { Ok(()) } else { result }
}
