//! The spare VMMs of this host, and which ones are wanted. Does no I/O.
//!
//! Each warm start asks for one spare of its shape. So a host has as many as it has lately needed at once.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::launch::spare::SpareVmm;
use crate::record::Slot;
use crate::shape::Shape;
use crate::template_files::Template;

/// A spare that no VM has taken after this time is ended, to free its memory.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// A spare that is ready.
#[derive(Debug)]
pub struct Spare {
    /// Its VMM.
    pub vmm: SpareVmm,
    /// The slot that gives its user id.
    pub slot: Slot,
    /// The template that it has mapped.
    pub template: Weak<Template>,
    /// When it became ready.
    pub since: Instant,
}

/// The spares.
#[derive(Debug, Default)]
pub struct Spares {
    /// Maximum number of spares.
    pub limit: usize,
    /// The slot of the spare that is being prepared.
    pub preparing: Option<Slot>,
    /// Removed spares are being ended.
    pub are_ending: bool,
    /// The oldest comes first.
    ready: VecDeque<Spare>,
    /// Spares that have lost their slots, and must be ended.
    evicted: Vec<Spare>,
    wanted: VecDeque<Shape>,
}

impl Spares {
    /// Takes a spare of this template if there is one, and asks for a new one.
    pub fn take(&mut self, shape: &Shape, template: &Arc<Template>, now: Instant) -> Option<Spare> {
        if !template.allows_spares(now) {
            return None;
        }
        if self.wanted.len() < self.limit {
            self.wanted.push_back(shape.clone());
        }
        let at = self.ready.iter().position(|spare| spare.template.as_ptr() == Arc::as_ptr(template))?;
        self.ready.remove(at)
    }

    /// The shape for which the next spare should be prepared.
    pub fn next_wanted(&mut self) -> Option<Shape> {
        self.wanted.truncate(self.limit);
        self.wanted.pop_front()
    }

    /// Adds a spare that is ready.
    pub fn add(&mut self, spare: Spare) {
        self.ready.push_back(spare);
    }

    /// The slots that spares have.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.ready.iter().map(|spare| spare.slot).chain(self.preparing)
    }

    /// Takes the slot of the oldest spare for a VM. The spare has run no guest, so it may share its user id
    /// with the VM until it has ended.
    pub fn evict(&mut self) -> Option<Slot> {
        self.evicted.push(self.ready.pop_front()?);
        self.evicted.last().map(|spare| spare.slot)
    }

    /// Removes the spares that must be ended: those that are evicted, too old, too many or without template.
    pub fn remove_unneeded(&mut self, now: Instant) -> Vec<Spare> {
        let is_needed = |spare: &Spare| spare.template.strong_count() > 0 && now < spare.since + IDLE_MAX;
        let unneeded;
        (self.ready, unneeded) = self.ready.drain(..).partition(is_needed);
        let excess = self.ready.len().saturating_sub(self.limit);
        self.ready.drain(..excess).chain(unneeded).chain(self.evicted.drain(..)).collect()
    }

    /// Whether any spare has a process, which keeps the files of its template open.
    pub fn have_processes(&self) -> bool {
        self.are_ending || !self.evicted.is_empty() || self.slots().next().is_some()
    }

    /// Whether there is no spare, and none is wanted.
    pub fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.evicted.is_empty() && self.wanted.is_empty()
    }
}
