//! Requests for locks that somebody else has.
//!
//! They are tried again at growing intervals, because a wait in the host's kernel would need a thread, and a
//! signal to end it.

use std::io;
use std::time::{Duration, Instant};

use blixard_vmm_api::share_link::Waiter;

use super::locks::{Locks, Wish};
use crate::files::Files;
use crate::request::Ticket;

/// Each takes up to three of the queue's 1,024 entries, and the holder needs one to give the lock up.
const WAITERS_MAX: usize = 250;

struct Blocked {
    ticket: Ticket,
    waiter: Waiter,
    wish: Wish,
    since: Instant,
}

/// In the order of their arrival.
#[derive(Default)]
pub struct Waiting(Vec<Blocked>);

impl Waiting {
    pub fn add(&mut self, locks: &Locks, ticket: Ticket, waiter: Waiter, wish: Wish) -> io::Result<()> {
        if self.0.len() >= WAITERS_MAX {
            return Err(io::Error::from_raw_os_error(libc::ENOLCK));
        }
        let blocker = |wish: &Wish| locks.conflict_in_guest(wish).map(|held| held.owner);
        let wish_of = |owner: &u64| self.0.iter().map(|it| &it.wish).find(|it| it.lock.owner == *owner);
        let chain = std::iter::successors(blocker(&wish), |owner| wish_of(owner).and_then(blocker));
        if chain.take(WAITERS_MAX).any(|owner| owner == wish.lock.owner) {
            return Err(io::Error::from_raw_os_error(libc::EDEADLK));
        }
        self.0.push(Blocked { ticket, waiter, wish, since: Instant::now() });
        Ok(())
    }

    /// Returns the requests that wait no longer, with their nodes.
    pub fn retry(&mut self, files: &Files, locks: &mut Locks) -> Vec<(Ticket, u64, io::Result<()>)> {
        let mut ended = Vec::new();
        self.0.retain(|blocked| match locks.take(files, &blocked.wish) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => true,
            result => {
                ended.push((blocked.ticket, blocked.wish.node, result));
                false
            }
        });
        ended
    }

    pub fn has_one_for(&self, node: u64) -> bool {
        self.0.iter().any(|blocked| blocked.wish.node == node)
    }

    pub fn interrupt(&mut self, request: u64) -> Option<Ticket> {
        let index = self.0.iter().position(|blocked| blocked.waiter.request == request)?;
        Some(self.0.remove(index).ticket)
    }

    pub fn waiters(&self) -> Vec<Waiter> {
        self.0.iter().map(|blocked| blocked.waiter).collect()
    }

    /// How long to leave the waiters alone. Nothing if there are none.
    pub fn pause(&self, least: Duration, most: Duration) -> Option<Duration> {
        Some((self.0.last()?.since.elapsed() / 8).clamp(least, most))
    }
}
