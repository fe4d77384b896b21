//! Network cards whose queues the kernel serves (vhost-net): hands the queues over and takes them back.

use std::os::fd::RawFd;

use vmm_sys_util::epoll::EventSet;

use super::host::Host;
use super::pair::Pair;
use super::queues::NetFailure;
use super::vhost::{Ring, Vhost, VhostError};
use super::{Active, KERNEL_FIRST, Net};
use crate::virtio::device::{Interrupt, Watch};
use crate::virtio::queue::Queue;

impl Net {
    /// Hands the pairs over to the kernel. Returns false if it refuses, so that this process must serve them.
    pub(super) fn enter_kernel(&mut self, active: &mut Active, watch: &mut dyn Watch) -> bool {
        if self.vhost.is_empty() {
            return false;
        }
        if start(&mut self.vhost, &self.hosts, active, self.paused).is_err() {
            self.kernel_refusals += 1;
            return false;
        }
        for (number, vhost) in (0u64..).zip(&self.vhost) {
            // If this fails, a broken ring is not reported, which only affects the driver that broke it.
            let _ = watch.add(vhost.error_fd(), EventSet::IN.bits(), KERNEL_FIRST + number);
        }
        for pair in &active.pairs {
            for queue in [&pair.to_guest.queue, &pair.from_guest.queue] {
                if let Some(fd) = active.interrupt.kick_fd(queue.index()) {
                    watch.remove(fd);
                }
            }
        }
        if self.paused {
            // A restored VM that stays paused. Starting the pairs has shown that the kernel accepts them.
            stop(&self.vhost, active);
        }
        true
    }

    pub(super) fn leave_kernel(&mut self, watch: &mut dyn Watch) {
        let Some(active) = self.active.as_mut().filter(|active| active.kernel) else { return };
        active.kernel = false;
        stop(&self.vhost, active);
        for vhost in &self.vhost {
            watch.remove(vhost.error_fd());
        }
    }

    /// Takes the pairs back while the VM is paused, so that the kernel does not write to its memory, and
    /// hands them over again when the VM resumes.
    pub(super) fn pause_kernel(&mut self, watch: &mut dyn Watch) {
        let Some(active) = self.active.as_mut() else { return };
        if self.paused {
            stop(&self.vhost, active);
        } else if start(&mut self.vhost, &self.hosts, active, false).is_err() {
            self.end(Err(NetFailure::Kernel), watch);
        }
    }
}

/// Lets the kernel serve all pairs, or none. For a `paused` VM it gets no tap, so that no frame passes.
fn start(vhost: &mut [Vhost], hosts: &[Host], active: &mut Active, paused: bool) -> Result<(), VhostError> {
    let taps = hosts.iter().map(|host| if paused { -1 } else { host.tap.raw_fd() });
    let parts = vhost.iter_mut().zip(&active.pairs).zip(taps);
    let mut results = parts.map(|((vhost, pair), tap)| hand_over(vhost, pair, tap, active)).enumerate();
    let refused = results.find_map(|(number, result)| Some((number, result.err()?)));
    let Some((number, error)) = refused else { return Ok(()) };
    // The pair that was refused needs no stop: the kernel has not touched its queues.
    stop(vhost.get(..number).unwrap_or_default(), active);
    Err(error)
}

/// Takes the pairs back. They continue where the kernel has stopped.
fn stop(vhost: &[Vhost], active: &mut Active) {
    for (vhost, pair) in vhost.iter().zip(&mut active.pairs) {
        // Fails only if the descriptor is not vhost-net, which `Vhost::new` has checked.
        if let Ok([receiving, sending]) = vhost.stop(&active.memory) {
            pair.to_guest.queue.continue_at(receiving);
            pair.from_guest.queue.continue_at(sending);
        }
    }
}

fn hand_over(vhost: &mut Vhost, pair: &Pair, tap: RawFd, active: &Active) -> Result<(), VhostError> {
    let ring = |queue| ring(queue, &*active.interrupt).ok_or(VhostError::Events(Queue::index(queue)));
    let rings = [ring(&pair.to_guest.queue)?, ring(&pair.from_guest.queue)?];
    vhost.start(&rings, active.features, &active.memory, tap)
}

fn ring<'a>(queue: &'a Queue, interrupt: &dyn Interrupt) -> Option<Ring<'a>> {
    let index = queue.is_enabled().then_some(queue.index())?;
    Some(Ring { queue, kick: interrupt.kick_fd(index)?, call: interrupt.call_fd(index)? })
}
