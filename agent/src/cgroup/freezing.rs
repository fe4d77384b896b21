//! Stops and resumes the processes of cgroups.

use std::time::{Duration, Instant};
use std::{fs, io};

use blixard_vmm_api::VmId;

use super::{CgroupError, CgroupTree, file_error, own, wait_for_event, words, write};

/// Longest wait for the processes of a leaf to stop or resume.
const FREEZE_TIME_MAX: Duration = Duration::from_secs(1);
/// Pause between two checks of threads that must stop.
const FREEZE_LOOK: Duration = Duration::from_millis(5);
/// From this many VMs on, the root is frozen first. Fewer take about a millisecond, which is no reason to
/// pause the VMs that keep running.
const MANY: usize = 32;

impl CgroupTree {
    /// Calls `freeze_each`, which freezes `count` leaves. If these are many, one write to the root stops all
    /// processes first. The kernel still visits each thread, but needs no system calls for each leaf. The
    /// other leaves pause until `freeze_each` returns.
    ///
    /// If this process dies in between, the root stays frozen: see [`Self::is_root_frozen`].
    ///
    /// # Errors
    /// The root cannot be thawed. If it cannot be frozen, the leaves are only frozen later.
    pub fn freeze_at_once(&self, count: usize, freeze_each: impl FnOnce()) -> Result<(), CgroupError> {
        let is_needed = count >= MANY && !self.is_root_frozen() && !self.contains_self();
        let is_held = is_needed && write(&self.root.join("cgroup.freeze"), "1").is_ok();
        freeze_each();
        if is_held { self.thaw_root() } else { Ok(()) }
    }

    /// Completes an interrupted [`Self::freeze_at_once`]. All leaves that must not run must be frozen first.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn thaw_root(&self) -> Result<(), CgroupError> {
        if self.is_root_frozen() { write(&self.root.join("cgroup.freeze"), "0") } else { Ok(()) }
    }

    /// Whether a call of [`Self::freeze_at_once`] runs or was interrupted, in this or another process.
    pub fn is_root_frozen(&self) -> bool {
        words(&self.root.join("cgroup.freeze")).is_ok_and(|words| words == ["1"])
    }

    /// Whether this process runs in the root or below it.
    fn contains_self(&self) -> bool {
        let Ok(own) = own() else { return false };
        // The hierarchy may be mounted elsewhere than `own` assumes, so each end of that path is tried.
        let (parts, pid): (Vec<_>, _) = (own.iter().skip(1).collect(), std::process::id().to_string());
        (0..=parts.len()).any(|skipped| {
            let folder = parts.iter().skip(skipped).fold(self.root.clone(), |path, part| path.join(part));
            words(&folder.join("cgroup.procs")).is_ok_and(|pids| pids.contains(&pid))
        })
    }

    /// Tells the kernel to stop all processes in the leaf until they are thawed, or to let them continue.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn freeze(&self, vm: VmId, freeze: bool) -> Result<(), CgroupError> {
        write(&self.leaf(vm).join("cgroup.freeze"), if freeze { "1" } else { "0" })
    }

    /// Whether the kernel was last told to freeze the leaf, by this or another process; `false` if there is
    /// no leaf.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn freeze_requested(&self, vm: VmId) -> Result<bool, CgroupError> {
        let path = self.leaf(vm).join("cgroup.freeze");
        match fs::read_to_string(&path) {
            Ok(text) => Ok(text.trim() != "0"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(file_error("read", &path)(error)),
        }
    }

    /// Waits until all processes in the leaf have stopped, or have resumed. Call it after
    /// [`CgroupTree::freeze`]. Each thread stops when it next leaves the guest, which takes no longer than
    /// for a signal.
    ///
    /// The kernel does not report `frozen 1` while the leaf has a kernel thread, and KVM adds one for each VM
    /// (`kvm-nx-lpage-recovery`, vhost workers). These do not stop, and need not. So this also checks the
    /// other threads.
    ///
    /// # Errors
    /// See [`CgroupError`].
    pub fn wait_until_frozen(&self, vm: VmId, freeze: bool) -> Result<(), CgroupError> {
        let (path, deadline) = (self.leaf(vm), Instant::now() + FREEZE_TIME_MAX);
        if !freeze {
            return wait_for_event(&path, "frozen 0", deadline);
        }
        loop {
            let threads = words(&path.join("cgroup.threads")).unwrap_or_default();
            // A thread that has ended does not run.
            let stat = |thread: &String| fs::read_to_string(format!("/proc/{thread}/stat")).ok();
            if threads.iter().filter_map(stat).all(|stat| stands_still(&stat)) {
                return Ok(());
            }
            match wait_for_event(&path, "frozen 1", deadline.min(Instant::now() + FREEZE_LOOK)) {
                Err(CgroupError::Populated { .. }) if Instant::now() < deadline => {}
                other => return other,
            }
        }
    }
}

/// Whether nothing has to wait for this thread after its leaf was told to freeze, from `/proc/TID/stat`
/// (`man 5 proc`). This is so for a kernel thread, which never freezes, and for a thread that sleeps
/// interruptibly, is stopped or is dead. Freezing wakes every other thread with a signal, which stays pending
/// until the thread stops for it; nothing else sleeps interruptibly with a signal pending.
fn stands_still(stat: &str) -> bool {
    /// `PF_KTHREAD` of linux/sched.h.
    const KERNEL_THREAD: u64 = 0x0020_0000;
    // The name before it may contain anything.
    let mut fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields).split_whitespace();
    let state = fields.next().unwrap_or_default();
    let flags = fields.nth(5).and_then(|flags| flags.parse::<u64>().ok()).unwrap_or_default();
    flags & KERNEL_THREAD != 0 || matches!(state, "S" | "T" | "t" | "Z" | "X")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_stand_still_are_those_that_sleep_and_those_of_the_kernel() {
        let stat = |name: &str, state: &str, flags: u64| {
            format!("7 ({name}) {state} 1 7 7 0 -1 {flags} 0 0 0 0 18 9")
        };
        assert!(stands_still(&stat("blixard-vmm", "S", 4_194_560)));
        assert!(stands_still(&stat("kvm-nx-lpage-recovery-585", "R", 2_129_984)), "it does not freeze");
        assert!(!stands_still(&stat("vcpu0", "R", 4_194_368)));
        assert!(
            !stands_still(&stat("blixard-vmm", "D", 4_194_560)),
            "it continues when the data that it waits for arrives"
        );
        assert!(!stands_still(&stat("S) S 1 (S", "R", 4_194_560)), "a name is no state");
        assert!(!stands_still("") && !stands_still("7 (x"));
    }
}
