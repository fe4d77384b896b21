//! The guard: freezes VMs that may run elsewhere when the lease ends, even if the agent is dead or stopped.
//!
//! It is a separate process (`blixard-agent guard`, with a unit of its own), because its only purpose is to
//! run when the agent does not. It owns nothing and receives no messages: it reads what agent and node write
//! into their run folders. These files are in memory, and so is this whole program, so it never waits for a
//! disk.
//!
//! * `RUN/lease.json`: the end of the lease. The guard sleeps until then and looks again, so a lease that is
//!   renewed costs one wake-up per length of a lease. While there is no lease, or nothing is left to freeze,
//!   the guard waits for this file to change.
//! * the node's own file (`--node-lease`): the end of the lease while the agent is dead and misses renewals.
//!   VMs then keep running for as long as the cluster does not start them elsewhere.
//! * `RUN/terms.json`: the VMs that keep running ([`Terms`]). All others are frozen, even those that are no
//!   longer planned: an agent that died before it ended such a VM has not reported that it is gone.
//! * `CGROUP/vm-VMID`: the VMs that exist.
//!
//! The guard never thaws a VM whose lease has ended. The agent does, once it has a lease again, after asking
//! the kernel what is frozen.
//! The agent replaces the lease, and the guard acts on it, only while holding `RUN/lease.lock`. So no VM is
//! frozen while its lease is being renewed. An agent that was stopped while it held this lock delays the
//! guard by [`LOCK_TIME_MAX`] at most.
//!
//! Failures: if the terms cannot be read, all VMs are frozen, because a frozen VM is better than one that
//! runs twice. A VM that cannot be frozen is tried again every 250 ms.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_vmm_api::VmId;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::timerfd::{ClockId, TimerFd, TimerFlags};

use crate::cgroup::{CgroupError, CgroupTree};
use crate::config::Config;
use crate::error::sentence;
use crate::freezer::{Terms, sleep_until};
use crate::lease_file::{self, Lease};
use crate::{file_lock, system};

/// Name of the lock file in the run folder. The agent locks it to replace the lease, the guard to check the
/// lease and act on it.
const FILE: &str = "lease.lock";
/// Name of the file in the run folder that a guard keeps locked while it runs.
const ALIVE: &str = "guard.lock";
/// How long the guard waits for an agent that is replacing the lease, which takes less than a millisecond.
pub const LOCK_TIME_MAX: Duration = Duration::from_millis(100);
/// Pause before another attempt to freeze a VM.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Why the guard cannot run.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// A file in the run folder cannot be opened or locked.
    #[error("cannot open or lock {path}")]
    Open {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// Another guard is already running.
    #[error("another guard is already watching {run}")]
    Another {
        /// The run folder.
        run: PathBuf,
    },
    /// The lease cannot be watched.
    #[error("cannot watch the lease in {run}")]
    Watch {
        /// The run folder.
        run: PathBuf,
        /// The kernel's error.
        #[source]
        source: Errno,
    },
    /// It cannot wait for the end of a lease.
    #[error("cannot wait for the end of a lease")]
    Timer(#[source] Errno),
}

fn open(path: PathBuf) -> Result<File, GuardError> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    file.map_err(|source| GuardError::Open { path, source })
}

/// Waits until the guard is not acting on the lease, and keeps it from doing so until the result is dropped,
/// but no longer than [`LOCK_TIME_MAX`]. The guard holds the lock while it tells the kernel which VMs to
/// freeze.
///
/// # Errors
/// [`GuardError::Open`].
pub fn lock(run: &Path) -> Result<Flock<File>, GuardError> {
    let path = run.join(FILE);
    let mut file = open(path.clone())?;
    loop {
        match Flock::lock(file, FlockArg::LockExclusive) {
            Ok(locked) => return Ok(locked),
            Err((again, Errno::EINTR)) => file = again,
            Err((_, errno)) => return Err(GuardError::Open { path, source: errno.into() }),
        }
    }
}

/// Takes the same lock for the guard; `None` if another process has held it for too long.
fn lock_in_time(run: &Path) -> Result<Option<File>, GuardError> {
    let path = run.join(FILE);
    let file = open(path.clone())?;
    let locked = file_lock::within(LOCK_TIME_MAX, || file.try_lock());
    Ok(locked.map_err(|source| GuardError::Open { path, source })?.then_some(file))
}

/// Whether a guard is running.
///
/// # Errors
/// The lock file cannot be opened or locked.
pub fn is_running(run: &Path) -> io::Result<bool> {
    let file = match File::open(run.join(ALIVE)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Ok(_) => Ok(false),
        Err((_, Errno::EWOULDBLOCK)) => Ok(true),
        Err((_, errno)) => Err(errno.into()),
    }
}

/// What a guard waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitFor {
    /// The end of the lease as far as it is known, in milliseconds of CLOCK_BOOTTIME.
    LeaseEnd(u64),
    /// A change of the lease.
    LeaseChange,
    /// Another attempt, because a VM could not be frozen.
    Retry,
}

/// Watches the lease of one host.
#[derive(Debug)]
pub struct Guard {
    run: PathBuf,
    node_lease: PathBuf,
    boot: String,
    tree: CgroupTree,
    /// The last lease after whose end everything was frozen.
    done: Option<Lease>,
    /// The last check has failed to freeze a VM.
    is_retry: bool,
    _alive: Flock<File>,
}

impl Guard {
    /// Creates the guard of a host from its configuration, the cgroups of its VMs, and its boot id.
    ///
    /// # Errors
    /// See [`GuardError`].
    pub fn new(config: &Config, tree: CgroupTree, boot: String) -> Result<Self, GuardError> {
        let run = config.run.clone();
        let path = run.join(ALIVE);
        let locked = Flock::lock(open(path.clone())?, FlockArg::LockExclusiveNonblock);
        let alive = locked.map_err(|(_, errno)| match errno {
            Errno::EWOULDBLOCK => GuardError::Another { run: run.clone() },
            errno => GuardError::Open { path, source: errno.into() },
        })?;
        let node_lease = config.node_lease.clone();
        Ok(Self { run, node_lease, boot, tree, done: None, is_retry: false, _alive: alive })
    }

    /// Checks the lease once, and freezes the VMs that must not run.
    ///
    /// # Errors
    /// The lock cannot be opened.
    pub fn check(&mut self) -> Result<WaitFor, GuardError> {
        let next = self.check_lease()?;
        self.is_retry = next == WaitFor::Retry;
        Ok(next)
    }

    fn check_lease(&mut self) -> Result<WaitFor, GuardError> {
        let held = lock_in_time(&self.run)?;
        // An agent or an earlier guard may have died before it let the other VMs continue.
        if self.tree.is_root_frozen() {
            let (_, failed) = self.freeze(&Terms::read(&self.run).unwrap_or_default());
            if !failed.is_empty() {
                drop(held);
                log_failures(&failed);
                return Ok(WaitFor::Retry);
            }
        }
        let Some(lease) = lease_file::current(&self.run, &self.boot) else {
            return Ok(WaitFor::LeaseChange);
        };
        if system::boottime_ms() < lease.until_ms {
            return Ok(WaitFor::LeaseEnd(lease.until_ms));
        }
        let terms = Terms::read(&self.run);
        let unread = terms.as_ref().err().map(ToString::to_string);
        let terms = terms.unwrap_or_default();
        let lease = lease_file::extended(lease, &self.node_lease, terms.generation);
        if system::boottime_ms() < lease.until_ms {
            return Ok(WaitFor::LeaseEnd(lease.until_ms));
        }
        if self.done.as_ref() == Some(&lease) {
            return Ok(WaitFor::LeaseChange);
        }
        let (frozen, failed) = self.freeze(&terms);
        let waited_in_vain = held.is_none();
        drop(held);
        // Logged last, because writing to the log may block on a disk.
        if let Some(error) = unread {
            tracing::error!(error, "cannot read which VMs keep running: freezing all");
        }
        if waited_in_vain {
            tracing::warn!("{FILE} was locked for too long: froze VMs without the lock");
        }
        log_failures(&failed);
        for vm in &frozen {
            match self.tree.wait_until_frozen(*vm, true) {
                Ok(()) => tracing::warn!(%vm, "lease: VM frozen"),
                Err(error) => tracing::warn!(%vm, error = sentence(&error), "the VM may not be frozen"),
            }
        }
        if !failed.is_empty() {
            return Ok(WaitFor::Retry);
        }
        self.done = Some(lease);
        Ok(WaitFor::LeaseChange)
    }

    /// Tells the kernel to freeze VMs. Returns these VMs, and what failed.
    fn freeze(&self, terms: &Terms) -> (Vec<VmId>, Vec<CgroupError>) {
        let there = match self.tree.list() {
            Ok(there) => there,
            // No agent has run here since the host booted.
            Err(CgroupError::File { source, .. }) if is_gone(&source) => return (Vec::new(), Vec::new()),
            Err(error) => return (Vec::new(), vec![error]),
        };
        let due: Vec<VmId> = there.into_iter().filter(|vm| !terms.run_on.contains(vm)).collect();
        let (mut frozen, mut failed) = (Vec::new(), Vec::new());
        // After a failure, the VMs that keep running must not pause again for each attempt.
        let count = if self.is_retry { 0 } else { due.len() };
        let released = self.tree.freeze_at_once(count, || {
            for vm in due {
                match self.tree.freeze(vm, true) {
                    Ok(()) => frozen.push(vm),
                    // The VM has ended meanwhile.
                    Err(CgroupError::File { source, .. }) if is_gone(&source) => {}
                    Err(error) => failed.push(error),
                }
            }
        });
        failed.extend(released.and_then(|()| self.tree.thaw_root()).err());
        (frozen, failed)
    }

    /// Checks the lease and waits for the next event, forever. Calls `ready` once no change can be missed.
    ///
    /// # Errors
    /// See [`GuardError`].
    pub fn run(mut self, ready: impl FnOnce()) -> Result<!, GuardError> {
        // Keep the program in memory: a disk that hangs later must not stop the guard.
        if let Err(errno) = mlockall(MlockAllFlags::MCL_CURRENT) {
            tracing::warn!(%errno, "cannot lock the program in memory: a disk that hangs may stop the guard from freezing VMs");
        }
        let unwatched = |source| GuardError::Watch { run: self.run.clone(), source };
        let changes = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).map_err(unwatched)?;
        // The lease is replaced by a rename, and removed when leases are no longer used.
        changes
            .add_watch(&self.run, AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE)
            .map_err(unwatched)?;
        let timer =
            TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC).map_err(GuardError::Timer)?;
        let mut ready = Some(ready);
        loop {
            // Read old events before checking the lease, so that a later change is noticed.
            match changes.read_events() {
                Ok(_) | Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(source) => return Err(GuardError::Watch { run: self.run, source }),
            }
            let next = self.check()?;
            if let Some(ready) = ready.take() {
                ready();
            }
            match next {
                WaitFor::LeaseChange => {
                    let mut changed = [PollFd::new(changes.as_fd(), PollFlags::POLLIN)];
                    // No file tells of an agent that dies with the root frozen.
                    let limit =
                        if self.done.is_some() { PollTimeout::from(1000_u16) } else { PollTimeout::NONE };
                    match poll(&mut changed, limit) {
                        Ok(_) | Err(Errno::EINTR) => {}
                        Err(source) => return Err(GuardError::Watch { run: self.run, source }),
                    }
                }
                WaitFor::LeaseEnd(until_ms) => sleep_until(&timer, until_ms).map_err(GuardError::Timer)?,
                WaitFor::Retry => std::thread::sleep(RETRY_PAUSE),
            }
        }
    }
}

fn log_failures(failed: &[CgroupError]) {
    for error in failed {
        tracing::error!(error = sentence(error), "cannot freeze VMs");
    }
}

/// Whether the error means that the cgroup has been removed.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ENODEV)
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::{Generation, HeldLease};
    use tempfile::TempDir;

    use super::*;
    use crate::config::Settings;
    use crate::durable;

    /// A host whose cgroups are ordinary folders. Their files show what the kernel would be told.
    struct Stage {
        folder: TempDir,
    }

    impl Stage {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            for name in ["run", "state", "cgroup"] {
                std::fs::create_dir(folder.path().join(name)).unwrap();
            }
            Self { folder }
        }

        fn at(&self, name: &str) -> PathBuf {
            self.folder.path().join(name)
        }

        fn guard(&self) -> Result<Guard, GuardError> {
            let (run, state) = (Some(self.at("run")), Some(self.at("state")));
            let settings =
                Settings { run, state, node_lease: Some(self.at("node.json")), ..Settings::default() };
            let config = Config::new(settings, None).unwrap();
            Guard::new(&config, CgroupTree::of_others(&self.at("cgroup")), "b".into())
        }

        fn lease(&self, until_ms: u64) {
            let lease = Lease { boot: "b".into(), until_ms };
            durable::put(&self.at("run/lease.json"), &serde_json::to_vec(&lease).unwrap()).unwrap();
        }

        /// Adds a VM. Returns its id and the file that says whether it must freeze.
        fn vm(&self, number: u8) -> (VmId, PathBuf) {
            let vm = VmId::from_parts(1_795_000_000_000, number.into());
            let leaf = self.at("cgroup").join(format!("vm-{vm}"));
            std::fs::create_dir(&leaf).unwrap();
            (vm, leaf.join("cgroup.freeze"))
        }

        /// Records a lease of the node for ten minutes, valid with this plan. Returns its end.
        fn held(&self, boot: &str, generation: u64) -> u64 {
            let until_ms = system::boottime_ms() + 600_000;
            let held = HeldLease { boot: boot.into(), until_ms, generation: Generation(generation) };
            held.put(&self.at("node.json")).unwrap();
            until_ms
        }

        fn run_on(&self, vms: &[VmId]) {
            let terms = Terms { generation: Generation(7), run_on: vms.iter().copied().collect() };
            terms.publish(&self.at("run")).unwrap();
        }
    }

    fn told(file: &Path) -> Option<String> {
        std::fs::read_to_string(file).ok()
    }

    #[test]
    fn at_the_end_of_the_lease_all_are_frozen_but_those_that_run_on() {
        let stage = Stage::new();
        let ((_, moves_file), (stays, stays_file)) = (stage.vm(1), stage.vm(2));
        stage.run_on(&[stays]);
        let mut guard = stage.guard().unwrap();
        assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange, "a host without leases");
        let until = system::boottime_ms() + 600_000;
        stage.lease(until);
        assert_eq!(guard.check().unwrap(), WaitFor::LeaseEnd(until));
        assert_eq!(told(&moves_file), None);
        stage.lease(1);
        assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
        assert_eq!(told(&moves_file).as_deref(), Some("1"));
        assert_eq!(told(&stays_file), None);
    }

    #[test]
    fn what_the_agent_thaws_afterwards_stays_so_until_the_next_lease_ends() {
        let stage = Stage::new();
        let (_, file) = stage.vm(1);
        stage.run_on(&[]);
        let mut guard = stage.guard().unwrap();
        stage.lease(1);
        guard.check().unwrap();
        std::fs::write(&file, "0").unwrap();
        assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
        assert_eq!(told(&file).as_deref(), Some("0"), "the same lease ends once");
        stage.lease(2);
        guard.check().unwrap();
        assert_eq!(told(&file).as_deref(), Some("1"));
    }

    #[test]
    fn what_the_node_still_has_a_lease_for_runs_on_while_the_agent_is_dead() {
        let stage = Stage::new();
        let (_, file) = stage.vm(1);
        stage.run_on(&[]);
        let mut guard = stage.guard().unwrap();
        stage.lease(1);
        let until = stage.held("b", 7);
        assert_eq!(guard.check().unwrap(), WaitFor::LeaseEnd(until));
        assert_eq!(told(&file), None);
        for (boot, generation) in [("another", 7), ("b", 8)] {
            stage.lease(2 + generation);
            stage.held(boot, generation);
            assert_eq!(
                guard.check().unwrap(),
                WaitFor::LeaseChange,
                "about boot {boot} and plan {generation}"
            );
            assert_eq!(told(&file).as_deref(), Some("1"));
            std::fs::remove_file(&file).unwrap();
        }
    }

    #[test]
    fn the_terms_follow_each_change_of_the_plan_and_ignore_an_unfinished_one() {
        use blixard_agent_api::plan::OnLeaseEnd::{Freeze, RunOn};
        use blixard_agent_api::{HostPlan, PlanChange, VmPlan};

        let (stage, [a, b, c]) = (Stage::new(), [1, 2, 3].map(VmId::from_u128));
        let run = stage.at("run");
        stage.run_on(&[a, b]);
        let model: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        let mut terms = Terms::read(&run).unwrap();
        // Enough changes to fill the file more than once.
        for number in 8..10_000 {
            let on_lease_end = if number % 2 == 0 { Freeze } else { RunOn };
            let vms = vec![VmPlan { vm: c, on_lease_end, ..model.clone() }];
            let plan = HostPlan { generation: Generation(number), vms, ..HostPlan::default() };
            let change = PlanChange { base: terms.generation, plan, dropped: [a].into() };
            terms = terms.after(&change);
            terms.publish_change(&run, &change).unwrap();
            assert!(number % 1000 > 9 || Terms::read(&run).unwrap() == terms);
        }
        let text = [std::fs::read(run.join("terms.json")).unwrap(), b"{\"generation\":1".into()].concat();
        std::fs::write(run.join("terms.json"), text).unwrap();
        assert_eq!(Terms::read(&run).unwrap(), Terms { generation: Generation(9999), run_on: [b, c].into() });
    }

    #[test]
    fn without_terms_that_can_be_read_everything_is_frozen() {
        let stage = Stage::new();
        let (_, file) = stage.vm(1);
        std::fs::write(stage.at("run/terms.json"), b"{\"run_on\": [").unwrap();
        stage.lease(1);
        stage.guard().unwrap().check().unwrap();
        assert_eq!(told(&file).as_deref(), Some("1"));
    }

    #[test]
    fn a_vm_that_cannot_be_frozen_is_tried_again_and_one_that_is_gone_is_not() {
        let stage = Stage::new();
        let (_, file) = stage.vm(1);
        std::fs::create_dir(&file).unwrap();
        stage.lease(1);
        let mut guard = stage.guard().unwrap();
        assert_eq!(guard.check().unwrap(), WaitFor::Retry);
        std::fs::remove_dir_all(file.parent().unwrap()).unwrap();
        assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
    }

    #[test]
    fn neither_a_state_folder_that_hangs_nor_an_agent_that_stopped_while_it_renewed_keeps_vms_running() {
        let stage = Stage::new();
        let (_, file) = stage.vm(1);
        // Opening this file blocks forever, as on a disk that hangs.
        nix::unistd::mkfifo(&stage.at("state/plan.json"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let _held_by_the_agent = lock(&stage.at("run")).unwrap();
        let mut guard = stage.guard().unwrap();
        stage.lease(1);
        let (tell, done) = std::sync::mpsc::channel();
        std::thread::spawn(move || tell.send(guard.check().unwrap()).unwrap());
        assert_eq!(done.recv_timeout(Duration::from_secs(5)), Ok(WaitFor::LeaseChange));
        assert_eq!(told(&file).as_deref(), Some("1"));
    }

    #[test]
    fn there_is_one_guard_and_others_can_tell() {
        let stage = Stage::new();
        assert!(!is_running(&stage.at("run")).unwrap());
        let guard = stage.guard().unwrap();
        assert!(is_running(&stage.at("run")).unwrap());
        assert!(matches!(stage.guard(), Err(GuardError::Another { .. })));
        drop(guard);
        assert!(!is_running(&stage.at("run")).unwrap());
    }

    #[test]
    fn a_guard_that_runs_freezes_when_the_lease_ends_and_after_another_one_ends() {
        let stage = Stage::new();
        let (_, file) = stage.vm(1);
        stage.run_on(&[]);
        let guard = stage.guard().unwrap();
        let (ready, is_ready) = std::sync::mpsc::channel();
        // Ends with the test's process: it waits for leases forever.
        std::thread::spawn(move || guard.run(|| ready.send(()).unwrap()).unwrap_err());
        is_ready.recv().unwrap();
        let watch = Inotify::init(InitFlags::IN_CLOEXEC).unwrap();
        watch.add_watch(file.parent().unwrap(), AddWatchFlags::IN_CLOSE_WRITE).unwrap();
        for _ in 0..2 {
            let until = system::boottime_ms() + 50;
            stage.lease(until);
            watch.read_events().unwrap();
            assert!(system::boottime_ms() >= until, "not before its end");
            assert_eq!(told(&file).as_deref(), Some("1"));
        }
    }
}
