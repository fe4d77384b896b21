//! The steps of a [`Promotion`] for the memory of a VM.

use std::io;
use std::ops::Range;
use std::time::Instant;

use super::Ram;
use crate::memory::overlay::Overlay;
use crate::memory::promotion::{Prepared, Promotion};

impl Ram {
    /// Stores which parts of memory are mapped from a snapshot or template. Without a `promotion` they stay
    /// mapped.
    pub fn keep_overlay(&mut self, overlay: Overlay, promotion: Option<Promotion>) {
        (self.overlay, self.promotion) = (overlay, promotion.map(Box::new));
    }

    /// When blocks should next be moved into huge pages. KVM does not use those while it tracks writes.
    pub fn promotes_at(&self) -> Option<Instant> {
        self.promotion.as_ref().filter(|_| !self.tracked).map(|promotion| promotion.due())
    }

    /// See [`Promotion::prepare`].
    pub fn prepare_promotion(&mut self, in_use: &mut dyn FnMut(&Range<usize>) -> bool) -> Vec<Prepared> {
        self.promotion.as_mut().map(|promotion| promotion.prepare(&self.memory, in_use)).unwrap_or_default()
    }

    /// See [`Promotion::replace`].
    ///
    /// # Errors
    /// The VM cannot continue.
    pub fn promote(&mut self, blocks: Vec<Prepared>) -> io::Result<()> {
        let Some(promotion) = &mut self.promotion else { return Ok(()) };
        blocks.into_iter().try_for_each(|block| promotion.replace(&mut self.overlay, block))
    }

    /// Ends the turn that has `begun`. After the last block the file is closed, which frees its space.
    pub fn plan_promotion(&mut self, begun: Instant) {
        self.promotion.take_if(|_| self.overlay.next_block(0).is_none());
        self.promotion.iter_mut().for_each(|promotion| promotion.plan(&self.memory, &self.overlay, begun));
    }
}
