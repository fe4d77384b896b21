//! Connects the tracker of a standby with the disks and with its channel.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmConfig;
use blixard_vmm_api::control::Reply;
use blixard_vmm_api::standby::{ENDING_MS_MAX, Message, Request, Tracker, Tracking};

use super::{IN, wait_ms};
use crate::device_id::DeviceId;
use crate::fd_passing;
use crate::poll::{Owner, Poll};
use crate::slot::Slot;
use crate::times::now_us;
use crate::virtio::block::{Block, Tracked};

/// Longest request in bytes.
const REQUEST_BYTES_MAX: usize = 256;

/// The standby of a VM, which may have none.
pub(crate) struct Standby {
    /// The slots of the writable disks, in the order of the configuration.
    disks: Vec<usize>,
    tracker: Option<Arc<Mutex<Tracker>>>,
    channel: Option<OwnedFd>,
}

impl Standby {
    pub(crate) fn new(config: &VmConfig, slots: &mut [Slot]) -> Self {
        let mut standby = Self { disks: vec![], tracker: None, channel: None };
        for disk in config.disks.iter().filter(|disk| !disk.read_only) {
            let is_it = |slot: &Slot| matches!(&slot.id, DeviceId::Disk(id) if *id == disk.id);
            standby.disks.extend(slots.iter().position(is_it));
        }
        standby.track(config.standby, slots);
        standby
    }

    fn each_disk(&self, slots: &mut [Slot], act: &mut dyn FnMut(u8, &mut Block)) {
        for (index, slot) in (0..).zip(&self.disks) {
            if let Some(disk) = slots.get_mut(*slot).and_then(|slot| slot.device.as_kind()) {
                act(index, disk);
            }
        }
    }

    fn track(&mut self, tracking: Option<Tracking>, slots: &mut [Slot]) {
        let mut sizes = vec![];
        self.each_disk(slots, &mut |_, disk| sizes.push(disk.size()));
        self.tracker = tracking.map(|tracking| Arc::new(Mutex::new(Tracker::new(tracking, sizes))));
        self.each_disk(slots, &mut |index, disk| {
            disk.track(self.tracker.clone().map(|it| Tracked(it, index)))
        });
    }

    fn tracker(&self) -> Option<MutexGuard<'_, Tracker>> {
        self.tracker.as_ref().map(|tracker| ignore_poison(tracker.lock()))
    }

    pub(super) fn tracking(&self) -> Option<Tracking> {
        Some(self.tracker()?.tracking())
    }

    /// For the exit record.
    pub(crate) fn last(&self) -> Option<Tracking> {
        Some(self.tracker()?.last())
    }

    /// When [`Self::check`] must be called at the latest.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let left_us = self.tracker()?.deadline_us()?.saturating_sub(now_us());
        Some(Instant::now() + Duration::from_micros(left_us))
    }

    pub(super) fn open(
        &mut self,
        period: u64,
        socket: Option<OwnedFd>,
        slots: &mut [Slot],
        poll: &mut Poll,
    ) -> Reply {
        let Some(socket) = socket.filter(|it| poll.add(Owner::Standby, it.as_raw_fd(), IN, 0).is_ok()) else {
            return Reply::Refused { reason: "this request needs a socket".into() };
        };
        self.close(poll);
        self.channel = Some(socket);
        if self.tracker.is_none() {
            self.track(Some(Tracking { period, has_cut: false, armed: None, is_lost: false }), slots);
        }
        Reply::Done
    }

    pub(super) fn disarm(&self, claim: u64) -> Reply {
        self.tracker().and_then(|mut tracker| tracker.ask(Request::Disarm(claim), now_us()));
        Reply::Done
    }

    pub(super) fn end(&mut self, slots: &mut [Slot], poll: &mut Poll) -> Reply {
        self.close(poll);
        self.track(None, slots);
        Reply::Done
    }

    fn close(&mut self, poll: &mut Poll) {
        if let Some(socket) = self.channel.take() {
            poll.remove(socket.as_raw_fd());
        }
        if let Some(mut tracker) = self.tracker() {
            tracker.disconnect();
        }
    }

    /// A client that does not read is disconnected.
    fn send(&mut self, message: Option<Message>, poll: &mut Poll) {
        let (Some(socket), Some(message)) = (&self.channel, message) else { return };
        if !serde_json::to_vec(&message).is_ok_and(|bytes| fd_passing::send(socket, &bytes, &[]).is_ok()) {
            self.close(poll);
        }
    }

    /// Tells the tracker what the disks have done, and lets them continue if it allows that.
    pub(super) fn check(&mut self, slots: &mut [Slot], poll: &mut Poll) {
        let Some(mut tracker) = self.tracker() else { return };
        let (now, mut is_drained) = (now_us(), true);
        self.each_disk(slots, &mut |index, disk| {
            is_drained &= disk.is_drained();
            tracker.resized(index, disk.size(), now);
            if !disk.knows_changes() {
                tracker.lose();
            }
        });
        let (reply, is_written) = (tracker.advance(is_drained, now), tracker.take_announcement());
        drop(tracker);
        self.send(is_written.then_some(Message::Written), poll);
        self.send(reply, poll);
        self.each_disk(slots, &mut |_, disk| disk.go_on());
    }

    /// Answers one request.
    pub(super) fn on_channel(&mut self, slots: &mut [Slot], poll: &mut Poll) {
        self.check(slots, poll);
        let Some(socket) = &self.channel else { return };
        let mut text = [0; REQUEST_BYTES_MAX];
        let request = match fd_passing::receive(socket, &mut text) {
            Ok(None) => return,
            Ok(Some(received)) => text.get(..received.length).and_then(|it| serde_json::from_slice(it).ok()),
            Err(_) => None,
        };
        let Some(request) = request else { return self.close(poll) };
        let reply = self.tracker().and_then(|mut tracker| tracker.ask(request, now_us()));
        self.send(reply, poll);
    }

    /// Gives the client time for a last cut, so that the next VMM can continue the period. No device is
    /// served any more.
    pub(super) fn finish(&mut self, slots: &mut [Slot], poll: &mut Poll) {
        if self.tracker.is_none() {
            return;
        }
        self.each_disk(slots, &mut |_, disk| disk.give_up());
        let needs_cut = |standby: &Self| standby.tracker().is_some_and(|tracker| tracker.needs_cut());
        self.send(needs_cut(self).then_some(Message::Ending), poll);
        let deadline = Instant::now() + Duration::from_millis(ENDING_MS_MAX);
        loop {
            self.check(slots, poll);
            let Some(socket) = self.channel.as_ref().filter(|_| needs_cut(self) && Instant::now() < deadline)
            else {
                return;
            };
            let mut waiting = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointer is to one structure, which outlives the call.
            unsafe { libc::poll(&raw mut waiting, 1, wait_ms(Some(deadline))) };
            self.on_channel(slots, poll);
        }
    }
}
