//! Which pages a live migration has to send.

use super::{Ram, RamError};
use crate::kvm::Vm;
use crate::memory::pages::Pages;
use crate::memory::sparse;

impl Ram {
    /// Starts to record writes. vhost-net does so only after the next pause.
    ///
    /// # Errors
    /// KVM cannot record writes.
    pub fn begin_migration(&mut self, vm: &Vm) -> Result<(), RamError> {
        self.begin_tracking(vm)?;
        self.unsent = Some(Pages::new(sparse::size(&self.memory) / 4096));
        Ok(())
    }

    /// The pages that were written since the last call. With `all`, also the others that may have content.
    ///
    /// # Errors
    /// KVM does not report what was written, or the pages with content cannot be found.
    pub fn take_unsent(&mut self, vm: &Vm, all: bool) -> Result<Pages, RamError> {
        // In this order, a page that gets its first content in between is in the next log.
        self.collect(vm)?;
        let mut pages = Pages::new(sparse::size(&self.memory) / 4096);
        self.unsent.iter_mut().for_each(|unsent| std::mem::swap(unsent, &mut pages));
        // The receiver's memory is zero at first, so it does not need the pages that a balloon has released.
        if all { self.content() } else { Ok(pages) }
    }

    /// Stops recording writes, unless something else needs them.
    pub fn end_migration(&mut self, vm: &Vm) {
        self.unsent = None;
        self.end_tracking(vm);
    }
}
