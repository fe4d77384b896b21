//! Copies memory while the VM runs, so that a snapshot pauses it only for the rest.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use blixard_vmm_api::snapshot::PRE_COPY_PIECE;

use super::{PreCopy, Ram, RamError};
use crate::kvm::Vm;
use crate::memory::pages::Pages;
use crate::memory::sparse;
use crate::virtio::device::GuestMemory;

/// Pages that are copied at a time. The VM's devices wait for that, some milliseconds.
const PIECE_PAGES: u32 = 1024;
const _: () = assert!(PIECE_PAGES as u64 * 4096 == PRE_COPY_PIECE);
/// The guest waits for these at a time, some tens of milliseconds.
const HELD_PIECES_MAX: u32 = 16;

impl PreCopy {
    pub(super) fn is_to(&self, file: &File) -> io::Result<bool> {
        let [mine, other] = [self.file.metadata()?, file.metadata()?];
        Ok((mine.dev(), mine.ino()) == (other.dev(), other.ino()))
    }

    fn left(&self) -> u64 {
        self.missing.count() + self.changed.count()
    }

    /// Copies the rest. The VM must be paused. Returns the number of bytes since the beginning.
    pub(super) fn finish(&self, memory: &GuestMemory) -> io::Result<u64> {
        let missing = sparse::write(memory, self.missing.runs(), &self.file)?;
        Ok(self.bytes + missing + sparse::overwrite(memory, self.changed.runs(), &self.file)?)
    }
}

impl Ram {
    /// Whether [`Self::pre_copy`] continues with this file.
    ///
    /// # Errors
    /// The file cannot be identified.
    pub fn pre_copies_to(&self, file: &File) -> Result<bool, RamError> {
        self.pre_copy.as_ref().map_or(Ok(false), |copy| copy.is_to(file)).map_err(RamError::Write)
    }

    /// Starts to record writes. KVM goes through its page tables for that, so the VM should run meanwhile.
    ///
    /// # Errors
    /// KVM cannot record writes.
    pub fn prepare_pre_copy(&mut self, vm: &Vm) -> Result<(), RamError> {
        self.pre_copy = None;
        self.begin_tracking(vm)
    }

    /// Starts to copy memory to `file`. The VM must have been paused for a moment since
    /// [`Self::prepare_pre_copy`], because only then does vhost-net record its writes.
    ///
    /// # Errors
    /// The pages with content cannot be found, or the file cannot be written.
    pub fn begin_pre_copy(&mut self, vm: &Vm, file: File) -> Result<(), RamError> {
        self.empty(&file)?;
        // In this order, a page that gets its first content in between is in the next log.
        self.collect(vm)?;
        let (missing, changed) = (self.content()?, Pages::new(sparse::size(&self.memory) / 4096));
        let round = missing.count();
        self.pre_copy = Some(PreCopy { file, missing, changed, bytes: 0, round, held_pieces: 0 });
        Ok(())
    }

    /// For how many pieces in a row the vCPUs must wait, so that the rest shrinks. It is 0 at first, and
    /// doubles with each round that leaves more than half of its pages to the next.
    pub fn held_pieces(&self) -> u32 {
        self.pre_copy.as_ref().map_or(0, |copy| copy.held_pieces)
    }

    /// Copies a piece. Returns the number of bytes that are left.
    ///
    /// # Errors
    /// KVM does not report what was written, or the file cannot be written.
    pub fn pre_copy(&mut self, vm: &Vm) -> Result<u64, RamError> {
        let Some(copy) = &mut self.pre_copy else { return Ok(0) };
        let missing = copy.missing.take(PIECE_PAGES);
        let copied = if missing.is_empty() {
            sparse::overwrite(&self.memory, copy.changed.take(PIECE_PAGES).into_iter(), &copy.file)
        } else {
            sparse::write(&self.memory, missing.into_iter(), &copy.file)
        };
        copy.bytes += copied.map_err(RamError::Write)?;
        let mut left = copy.left();
        // Each look write-protects the written pages again, so one in a round is enough.
        if left <= PIECE_PAGES.into() {
            self.collect(vm)?;
            if let Some(copy) = &mut self.pre_copy {
                left = copy.left();
                if left > u64::from(PIECE_PAGES).max(copy.round / 2) {
                    copy.held_pieces = (2 * copy.held_pieces).clamp(1, HELD_PIECES_MAX);
                }
                copy.round = left;
            }
        }
        Ok(left * 4096)
    }

    /// Drops the copy that was made while the VM ran.
    pub fn forget_pre_copy(&mut self) {
        self.pre_copy = None;
    }
}
