//! The daemon's end of [`blixard_vmm_api::share_link`]: gives work to init, and notes what init has done.

use std::io;
use std::time::{Duration, Instant};

use blixard_vmm_api::share_link::{WORK_BYTES, Work};
use virtiofsd::fuse::IoctlOut;
use vm_memory::ByteValued;

use super::caches::Caches;
use super::waiting::Waiting;
use crate::files::Files;
use crate::request::{Answer, Ticket};

/// Bounds of the time between two checks of the waiters for signals.
const CHECK_MIN: Duration = Duration::from_millis(50);
const CHECK_MAX: Duration = Duration::from_millis(500);
/// Upper bounds for the JSON of a waiter, and for that around the lists.
const WAITER_BYTES: usize = 54;
const FRAME_BYTES: usize = 32;

#[derive(Default)]
pub struct Link {
    /// Init's request for work.
    parked: Option<Ticket>,
    /// The changes up to these numbers were given to init, and repeated by it.
    given: u64,
    pub repeated: u64,
    checked: Option<Instant>,
}

/// The reply to an ioctl.
pub fn result(number: usize, bytes: &[u8]) -> Answer {
    let header = IoctlOut { result: i32::try_from(number).unwrap_or(i32::MAX), ..IoctlOut::default() };
    Answer::Reply(Ok([header.as_slice(), bytes].concat()))
}

fn reply(work: &Work) -> Answer {
    match serde_json::to_vec(work) {
        Ok(json) => result(json.len(), &json),
        Err(error) => Answer::Reply(Err(error.into())),
    }
}

impl Link {
    pub fn park(&mut self, ticket: Ticket) -> io::Result<()> {
        if self.parked.is_some() {
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }
        (self.parked, self.repeated) = (Some(ticket), self.given);
        Ok(())
    }

    /// Answers init without work.
    pub fn dismiss(&mut self) -> Option<(Ticket, Answer)> {
        Some((self.parked.take()?, reply(&Work::default())))
    }

    pub fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    /// When init should look at the waiters again.
    pub fn next_check(&self, waiting: &Waiting) -> Option<Instant> {
        let pause = waiting.pause(CHECK_MIN, CHECK_MAX).filter(|_| self.parked.is_some())?;
        Some(self.checked.map_or_else(Instant::now, |checked| checked + pause))
    }

    /// Answers init if there is work.
    pub fn feed(
        &mut self,
        files: &Files,
        caches: &mut Caches,
        waiting: &Waiting,
    ) -> Option<(Ticket, Answer)> {
        let ticket = self.parked?;
        let mut work = Work::default();
        if self.next_check(waiting).is_some_and(|due| due <= Instant::now()) {
            (work.waiters, self.checked) = (waiting.waiters(), Some(Instant::now()));
        }
        let room = usize::from(WORK_BYTES).saturating_sub(FRAME_BYTES + WAITER_BYTES * work.waiters.len());
        work.changes = caches.changes.take(files, &caches.names, room);
        self.given = caches.changes.taken();
        if work == Work::default() {
            self.repeated = self.given;
            return None;
        }
        self.parked = None;
        Some((ticket, reply(&work)))
    }
}
