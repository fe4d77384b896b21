//! Saves the state of the daemon, with which another daemon can continue for the same guest.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::time::Duration;

use vm_memory::{Bytes, GuestAddress};

use super::daemon::{self, DaemonError};
use super::{FileSystem, Started};
use crate::virtio::socket;

/// How often to check whether the daemon has answered all requests, and the time between two checks.
const IDLE_CHECKS: u32 = 500;
const IDLE_PAUSE: Duration = Duration::from_millis(10);
const FAILED: &str = "its file daemon has failed";

impl Started {
    /// Whether the used ring has as many entries as the available ring.
    fn is_idle(&self) -> bool {
        let [_, available, used] = self.queue.areas().map(|(address, _)| GuestAddress(address + 2));
        let index = |at| self.memory.load::<u16>(at, Ordering::Acquire).ok();
        index(available) == index(used)
    }
}

impl FileSystem {
    /// Stops the queues of a paused VM, and has the daemon write its state.
    ///
    /// # Errors
    /// Why the state is not written. The daemon continues when the VM resumes, unless it has failed.
    pub fn save_daemon(&mut self, to: &OwnedFd) -> Result<(), &'static str> {
        if !self.attempt(|device| device.daemon.can_save()).ok_or(FAILED)? {
            return Err("its file daemon cannot save its state");
        }
        // A busy daemon would not reply to the request to stop, and the VM would fail.
        if !self.becomes_idle() {
            return Err("its file daemon is still busy with a request, such as a wait for a lock");
        }
        self.attempt(Self::stop_queues).ok_or(FAILED)?;
        self.is_saved = self.attempt(|device| device.daemon.save(to.as_raw_fd())).ok_or(FAILED)?;
        if self.is_saved { Ok(()) } else { Err("its file daemon could not write its state") }
    }

    /// Whether the daemon has written its state, and the VM has not run since.
    pub fn is_saved(&self) -> bool {
        self.is_saved
    }

    fn becomes_idle(&self) -> bool {
        (0..IDLE_CHECKS).any(|_| {
            // A vCPU may have stopped between a request and its kick. A kick without a request also makes
            // the daemon answer init, which always waits for it.
            self.started.iter().for_each(|started| daemon::notify(started.kick));
            let is_idle = self.started.iter().all(Started::is_idle);
            if !is_idle {
                socket::wait_readable(self.daemon.fd(), IDLE_PAUSE);
            }
            is_idle
        })
    }

    fn stop_queues(&mut self) -> Result<(), DaemonError> {
        for started in self.started.iter_mut().filter(|started| !started.is_stopped) {
            let next = self.daemon.stop(started.queue.index())?;
            started.queue.continue_at(next);
            started.is_stopped = true;
        }
        Ok(())
    }

    pub(super) fn restart_queues(&mut self) -> Result<(), DaemonError> {
        self.is_saved = false;
        for started in self.started.iter_mut().filter(|started| started.is_stopped) {
            self.daemon.start(&started.queue, started.kick, started.call)?;
            started.is_stopped = false;
        }
        Ok(())
    }
}
