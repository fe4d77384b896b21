//! Starts, signals and reaps the children of init.
//!
//! One thread reaps all children, including orphans of the guest. Starting a child and storing its process id
//! happen under one lock, which the reaper takes too. So no child is reaped before it is registered, and no
//! signal reaches a process that reuses the id of a reaped one.

use std::collections::HashMap;
use std::io;
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::WorkloadExit;

use crate::namespace::Namespaces;
use crate::sys;

/// Called once, by the reaper, when a child has ended. Must not block.
pub type OnExit = Box<dyn FnOnce(WorkloadExit) + Send>;

/// The children of this process.
#[derive(Default)]
pub struct Children {
    state: Mutex<State>,
    changed: Condvar,
    /// Where further programs start, if not in the namespaces of init.
    namespaces: OnceLock<Namespaces>,
}

#[derive(Default)]
struct State {
    spawned: u64,
    none_left: bool,
    watched: HashMap<i32, OnExit>,
}

impl Children {
    /// Starts the reaper thread. A process must have only one such object.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start() -> io::Result<Arc<Self>> {
        let children = Arc::new(Self::default());
        let reaper = Arc::clone(&children);
        std::thread::Builder::new().name("reaper".into()).spawn(move || reaper.reap_forever())?;
        Ok(children)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    /// Lets further programs run in the namespaces of this child.
    pub fn follow(&self, pid: i32) {
        // If the workload has already ended, the guest is about to power off.
        if let Ok(found) = Namespaces::of(pid) {
            let _only_one_workload = self.namespaces.set(found);
        }
    }

    /// Lets the calling thread prepare and start programs in the namespaces of the workload.
    ///
    /// # Errors
    /// The kernel refuses it.
    pub fn join_workload(&self) -> io::Result<()> {
        self.namespaces.get().map_or(Ok(()), Namespaces::enter)
    }

    /// Starts `command`, and returns its process id, which is also its process group and session. The reaper
    /// calls `on_exit` when it has ended.
    ///
    /// # Errors
    /// The program cannot be executed; `on_exit` is dropped.
    pub fn spawn(&self, command: &mut Command, on_exit: OnExit) -> io::Result<i32> {
        let mut state = self.lock();
        let child = command.spawn()?;
        let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
        state.watched.insert(pid, on_exit);
        state.spawned += 1;
        state.none_left = false;
        self.changed.notify_all();
        Ok(pid)
    }

    /// Sends a signal to a child, if it has not been reaped.
    pub fn signal(&self, pid: i32, signal: i32) {
        self.signal_target(pid, pid, signal);
    }

    /// Sends a signal to the process group of a child, if that child has not been reaped.
    pub fn signal_group(&self, pid: i32, signal: i32) {
        self.signal_target(pid, -pid, signal);
    }

    fn signal_target(&self, pid: i32, target: i32, signal: i32) {
        let state = self.lock();
        if state.watched.contains_key(&pid) {
            // This only fails for a signal number that does not exist. Then nothing is sent.
            let _refused = sys::kill(target, signal);
        }
    }

    /// Waits until this process has no children left, including orphans; false if that takes longer than
    /// `limit`.
    pub fn wait_for_none(&self, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        let mut state = self.lock();
        while !state.none_left {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            state = ignore_poison(self.changed.wait_timeout(state, left)).0;
        }
        true
    }

    fn reap_forever(&self) {
        let mut seen = 0;
        loop {
            match sys::wait_for_any_exit() {
                Ok(()) => {
                    let mut state = self.lock();
                    while let Some((pid, exit)) = sys::reap_one() {
                        if let Some(on_exit) = state.watched.remove(&pid) {
                            on_exit(exit);
                        }
                    }
                }
                Err(error) if error.raw_os_error() == Some(libc::ECHILD) => {
                    // A child may have been started after the call above. Then `spawned` is not `seen`, and
                    // the loop looks again.
                    let mut state = self.lock();
                    if state.spawned == seen {
                        state.none_left = true;
                        self.changed.notify_all();
                        while state.spawned == seen {
                            state = ignore_poison(self.changed.wait(state));
                        }
                    }
                    seen = state.spawned;
                }
                Err(_interrupted) => {}
            }
        }
    }
}

#[cfg(test)]
pub mod tests {
    use std::sync::{OnceLock, mpsc};

    use super::*;

    /// The one reaper of the test process.
    pub fn children() -> Arc<Children> {
        static ONE: OnceLock<Arc<Children>> = OnceLock::new();
        Arc::clone(ONE.get_or_init(|| Children::start().unwrap()))
    }

    fn exit_of(script: &str) -> WorkloadExit {
        let (send, receive) = mpsc::channel();
        let on_exit: OnExit = Box::new(move |exit| send.send(exit).unwrap());
        children().spawn(Command::new("/bin/sh").arg("-c").arg(script), on_exit).unwrap();
        receive.recv_timeout(Duration::from_secs(20)).unwrap()
    }

    #[test]
    fn a_child_is_reaped_with_its_code() {
        assert_eq!(exit_of("exit 7"), WorkloadExit::Code(7));
    }

    #[test]
    fn a_child_ended_by_a_real_time_signal_is_reaped_too() {
        assert_eq!(exit_of("kill -40 $$"), WorkloadExit::Signal(40));
    }

    #[test]
    fn a_program_that_does_not_exist_is_an_error_and_does_not_disturb_the_reaper() {
        for _ in 0..20 {
            assert!(children().spawn(&mut Command::new("/nowhere"), Box::new(|_| ())).is_err());
        }
        assert_eq!(exit_of("exit 1"), WorkloadExit::Code(1));
    }
}
