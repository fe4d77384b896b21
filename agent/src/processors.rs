//! How many processors this host has for VMs.

use std::thread::available_parallelism;

/// The most processors that a kernel can be built for (`NR_CPUS`).
const KERNEL_MAX: usize = 8192;

/// Counts those on which this process may run, within its limit of processor time.
pub fn count() -> u32 {
    // The kernel refuses a set that cannot hold all processors, also those that could be plugged in later.
    // The C library's has 1,024 bits, and musl then counts one processor.
    let beyond_libc = allowed::<{ size_of::<libc::cpu_set_t>() }>().is_none();
    let all = beyond_libc.then(allowed::<{ KERNEL_MAX / 8 }>).flatten();
    all.or_else(|| u32::try_from(available_parallelism().ok()?.get()).ok()).unwrap_or(1)
}

fn allowed<const BYTES: usize>() -> Option<u32> {
    let mut set = [0u8; BYTES];
    // SAFETY: the kernel writes at most `BYTES` bytes to the array.
    let written = unsafe { libc::syscall(libc::SYS_sched_getaffinity, 0, BYTES, set.as_mut_ptr()) };
    (written > 0).then(|| set.iter().map(|byte| byte.count_ones()).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes this thread's kernel refuse sets of up to 1,024 processors, as that of a larger host does.
    fn refuse_small_sets() {
        let step = |code: u32, jt, jf, k| libc::sock_filter { code: code.try_into().unwrap(), jt, jf, k };
        let load = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
        let mut steps = [
            // The number of the system call is at offset 0, its second argument at 24.
            step(load, 0, 0, 0),
            step(libc::BPF_JMP | libc::BPF_JEQ, 0, 3, libc::SYS_sched_getaffinity.try_into().unwrap()),
            step(load, 0, 0, 24),
            step(libc::BPF_JMP | libc::BPF_JGT, 1, 0, 128),
            step(libc::BPF_RET, 0, 0, libc::SECCOMP_RET_ERRNO | libc::EINVAL.unsigned_abs()),
            step(libc::BPF_RET, 0, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let filter = libc::sock_fprog { len: steps.len().try_into().unwrap(), filter: steps.as_mut_ptr() };
        nix::sys::prctl::set_no_new_privs().unwrap();
        let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
        // SAFETY: the kernel only reads the filter and its steps, which outlive the call.
        assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const filter) }, 0);
    }

    #[test]
    fn a_host_with_room_for_more_than_1024_processors_counts_those_that_it_has() {
        let set = nix::sched::sched_getaffinity(nix::unistd::Pid::from_raw(0)).unwrap();
        let here = (0..1024).filter(|cpu| set.is_set(*cpu).unwrap()).count();
        let large = std::thread::spawn(|| {
            refuse_small_sets();
            count()
        });
        assert_eq!(usize::try_from(large.join().unwrap()), Ok(here));
    }
}
