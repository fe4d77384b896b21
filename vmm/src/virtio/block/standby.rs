//! The part that a disk has in the standby of its VM.

use super::Block;
use super::serve::Active;
use super::tracked::Tracked;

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
