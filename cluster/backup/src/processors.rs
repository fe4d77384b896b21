//! Bounds the threads and the memory of a backup on a large host.
//!
//! rustic_core starts a thread for each processor in several of its stages. It has no option for that, but
//! counts only the processors on which it may run.

use nix::sched::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

/// Keeps this thread, and those that it starts afterwards, on at most `most` processors. They begin with the
/// current one, so that several backups do not all get the same.
///
/// # Errors
/// The kernel refuses. Nothing has changed then.
pub fn use_at_most(most: usize) -> nix::Result<()> {
    let this_thread = Pid::from_raw(0);
    let (allowed, current) = (sched_getaffinity(this_thread)?, sched_getcpu()?);
    let all = (current..CpuSet::count()).chain(0..current);
    let mut chosen = CpuSet::new();
    all.filter(|cpu| allowed.is_set(*cpu) == Ok(true)).take(most).try_for_each(|cpu| chosen.set(cpu))?;
    sched_setaffinity(this_thread, &chosen)
}

#[cfg(test)]
mod tests {
    use std::thread::{available_parallelism, spawn};

    use super::*;

    #[test]
    fn libraries_in_later_threads_count_no_more_processors_than_the_limit() {
        let counted = |most| {
            let limited = move || use_at_most(most).map(|()| spawn(available_parallelism).join().unwrap());
            spawn(limited).join().unwrap().unwrap().unwrap().get()
        };
        assert_eq!([1, 1024].map(counted), [1, available_parallelism().unwrap().get()]);
    }
}
