//! A pair of queues that this process serves: when each direction runs, and which events of the tap it needs.

use std::io;
use std::sync::Arc;

use vmm_sys_util::epoll::EventSet;

use super::backlog;
use super::feature;
use super::host::Host;
use super::queues::{FromGuest, NetFailure, Stop, ToGuest};
use crate::virtio::device::{GuestMemory, Interrupt, Watch};
use crate::virtio::queue::Queue;
use crate::virtio::rate::Limiter;

/// Which directions have a reason to run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) receive: bool,
    pub(super) send: bool,
}

impl Due {
    pub(super) const BOTH: Self = Self { receive: true, send: true };

    fn any(self) -> bool {
        self.receive || self.send
    }
}

/// The rate limits of a card, shared by all its pairs.
#[derive(Default)]
pub(super) struct Limits {
    pub(super) receive: Option<Limiter>,
    pub(super) send: Option<Limiter>,
}

impl Limits {
    /// Watches the timers of both directions, or none if one of them cannot be watched.
    pub(super) fn watch(&mut self, watch: &mut dyn Watch, receive: u64, send: u64) -> io::Result<()> {
        self.receive.as_ref().map_or(Ok(()), |limiter| limiter.watch(watch, receive))?;
        let result = self.send.as_ref().map_or(Ok(()), |limiter| limiter.watch(watch, send));
        if let (Err(_), Some(limiter)) = (&result, &mut self.receive) {
            limiter.unwatch(watch);
        }
        result
    }

    /// Leaves out those of the driver's offload features that the limits do not allow.
    pub(super) fn allowed(&self, offloads: u64) -> u64 {
        let large =
            if backlog::allows_large_frames(self.receive.as_ref()) { 0 } else { feature::GUEST_LARGE };
        offloads & !large
    }

    pub(super) fn unwatch(&mut self, watch: &mut dyn Watch) {
        [&mut self.receive, &mut self.send].into_iter().flatten().for_each(|limiter| limiter.unwatch(watch));
    }
}

/// One queue for each direction.
pub(super) struct Pair {
    pub(super) to_guest: ToGuest,
    pub(super) from_guest: FromGuest,
    /// Why each direction stopped. It runs again only when that reason has gone.
    received: Stop,
    sent: Stop,
    /// Events of the tap that are watched, under `token`.
    watched: u32,
    token: u64,
}

impl Pair {
    pub(super) fn new(
        memory: &Arc<GuestMemory>,
        (receiving, sending): (Queue, Queue),
        mergeable: bool,
        token: u64,
    ) -> Self {
        Self {
            to_guest: ToGuest::new(memory, receiving, mergeable),
            from_guest: FromGuest::new(memory, sending),
            received: Stop::Driver,
            sent: Stop::Driver,
            watched: 0,
            token,
        }
    }

    /// Which directions must run after a kick of the receiving or the sending queue.
    pub(super) fn on_kick(&self, sending: bool) -> Due {
        Due { receive: !sending && self.received == Stop::Driver, send: sending && self.sent == Stop::Driver }
    }

    /// Which directions must run after events of the tap.
    pub(super) fn on_tap(&mut self, events: u32, host: &Host, watch: &mut dyn Watch) -> Due {
        let is = |event: EventSet| events & event.bits() != 0;
        let waits = |stop| matches!(stop, Stop::Tap | Stop::Turn);
        if is(EventSet::IN) && !waits(self.received) {
            // There is a frame but no buffer for it. Only now is it worth a system call to stop these events.
            let wanted = self.watched & !EventSet::IN.bits();
            self.watch(host, wanted, watch);
        }
        Due { receive: is(EventSet::IN) && waits(self.received), send: is(EventSet::OUT) && waits(self.sent) }
    }

    /// Which directions must run when the reason `stop` has gone.
    pub(super) fn after(&self, stop: Stop) -> Due {
        Due { receive: self.received == stop, send: self.sent == stop }
    }

    /// Runs a turn of the directions that are due. Returns true if there is more to do.
    pub(super) fn serve(
        &mut self,
        due: Due,
        host: &mut Host,
        limits: &mut Limits,
        interrupt: &dyn Interrupt,
        watch: &mut dyn Watch,
    ) -> Result<bool, NetFailure> {
        if !due.any() {
            return Ok(false);
        }
        let before = host.counts.received;
        let received =
            if due.receive { self.to_guest.run(host, &mut limits.receive) } else { Ok(self.received) };
        host.counts.batch(host.counts.received - before);
        let sent = if due.send { self.from_guest.run(host, &mut limits.send) } else { Ok(self.sent) };
        // One index update and at most one interrupt for all frames of the turn.
        for queue in [&mut self.to_guest.queue, &mut self.from_guest.queue] {
            if queue.publish()? {
                host.counts.interrupts += 1;
                interrupt.used(queue.index());
            }
        }
        (self.received, self.sent) = (received?, sent?);
        // Keep watching for frames while it does no harm: a driver that is short of buffers soon has new
        // ones.
        let mut wanted = self.watched & EventSet::IN.bits();
        if self.received == Stop::Tap {
            wanted |= EventSet::IN.bits();
        }
        if self.sent == Stop::Tap {
            wanted |= EventSet::OUT.bits();
        }
        self.watch(host, wanted, watch);
        Ok(self.received == Stop::Turn || self.sent == Stop::Turn)
    }

    /// Stops both directions.
    pub(super) fn stop(&mut self, host: &Host, watch: &mut dyn Watch) {
        self.to_guest.stop();
        self.from_guest.stop();
        self.watch(host, 0, watch);
    }

    pub(super) fn unwatch(&mut self, host: &Host, watch: &mut dyn Watch) {
        self.watch(host, 0, watch);
    }

    fn watch(&mut self, host: &Host, wanted: u32, watch: &mut dyn Watch) {
        // epoll always reports errors and hang-ups, so a tap that is gone would wake us forever.
        let wanted = if host.gone { 0 } else { wanted };
        let fd = host.tap.raw_fd();
        let result = match (self.watched, wanted) {
            (before, after) if before == after => return,
            (0, _) => watch.add(fd, wanted, self.token),
            (_, 0) => {
                watch.remove(fd);
                Ok(())
            }
            _ => watch.modify(fd, wanted, self.token),
        };
        if result.is_ok() {
            self.watched = wanted;
        }
    }
}
