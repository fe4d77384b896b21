//! The part that a disk has in the standby of its VM.

use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::standby::Tracker;

use super::Block;
use super::serve::Active;
use crate::times::now_us;

/// The tracker of all disks, and the index that this disk has in it.
pub struct Tracked(pub Arc<Mutex<Tracker>>, pub u8);

impl Tracked {
    pub(super) fn wrote(&self, offset: u64, length: u64) {
        ignore_poison(self.0.lock()).wrote(self.1, offset, length, now_us());
    }

    pub(super) fn may_write(&self) -> bool {
        ignore_poison(self.0.lock()).may_write(now_us())
    }

    pub(super) fn is_late(&self) -> bool {
        ignore_poison(self.0.lock()).is_late(now_us())
    }
}

impl Block {
    /// Begins or ends to record writes for a standby.
    pub fn track(&mut self, standby: Option<Tracked>) {
        self.standby = standby;
        self.go_on();
    }

    /// Continues with what the standby has kept waiting, if it allows that now.
    pub fn go_on(&mut self) {
        if self.active.as_mut().is_some_and(|active| active.may_go_on(self.standby.as_ref())) {
            self.turn.ask();
        }
    }

    /// Whether no write is in flight.
    pub fn is_drained(&self) -> bool {
        let active = self.active.iter().filter(|active| active.queue.is_enabled());
        active.flat_map(Active::writes_in_flight).all(|(_, length)| length == 0)
    }

    /// Waits for the requests in flight, and answers nothing any more.
    pub fn give_up(&mut self) {
        self.abandon();
        self.active.iter_mut().for_each(Active::stop);
    }
}
