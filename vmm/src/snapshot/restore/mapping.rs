//! Gives a restored VM its memory.

use std::fs::File;

use blixard_vmm_api::snapshot::{MemoryConfig, Paging};
use vm_memory::bitmap::Bitmap;

use super::{Layer, Restore};
use crate::layout::MIB;
use crate::memory::dirty::PAGE;
use crate::memory::overlay::Overlay;
use crate::memory::pages::{self, Extent, Pages};
use crate::memory::promotion::Promotion;
use crate::memory::ram::{Base, Ram};
use crate::memory::userfault::Userfault;
use crate::memory::{self, sparse};
use crate::snapshot::restore_error::RestoreError;
use crate::virtio::device::GuestMemory;

impl Restore {
    /// Maps guest memory. Also returns the pager for it, if page faults are handled by userfault.
    /// `same_vm` says that no other VM uses the snapshot.
    ///
    /// # Errors
    /// It cannot be mapped or read.
    pub fn memory(&self, same_vm: bool) -> Result<(Ram, Option<Userfault>), RestoreError> {
        let (Some(full), diffs) = (self.layers.first(), self.layers.get(1..).unwrap_or_default()) else {
            return Err(RestoreError::MemoryFile("none".into()));
        };
        if self.is_template && !self.options.track_writes {
            return Ok((self.template_memory(&full.file)?, None));
        }
        if self.options.transparent_huge_pages && !self.options.track_writes && self.paging == Paging::Map {
            return Ok((self.memory_for_huge_pages(full, diffs, same_vm)?, None));
        }
        let size = self.machine.memory;
        let memory = match self.paging {
            Paging::Map => memory::map_private(&full.file, size, self.options)?,
            Paging::Userfault => memory::map_empty(size)?,
        };
        let is_second_trial = self.is_template && !self.working_set.touched.is_empty();
        if is_second_trial {
            // The other pages stay read-only, so KVM logs them only if the guest writes to them. The
            // prefetch avoids asynchronous page faults, which KVM always handles as writes.
            sparse::unshare(&memory, &self.working_set.loaded);
            sparse::prefetch(&memory, &self.working_set.touched);
        } else if self.is_template {
            // KVM maps a page that is writable here as writable for the guest, even on a read fault, and logs
            // it as written (`make_spte` in arch/x86/kvm/mmu/spte.c). So the log gets the read pages too.
            sparse::unshare(&memory, &sparse::data(&full.file, size).map_err(RestoreError::ReadMemory)?);
        } else if self.paging == Paging::Map {
            sparse::prefetch(&memory, &self.working_set.loaded);
        } else {
            let read = sparse::read(&memory, &self.working_set.loaded, &full.file);
            read.map_err(RestoreError::ReadMemory)?;
        }
        let mut own = Pages::new(size / 4096);
        for diff in diffs {
            sparse::read(&memory, &diff.memory.extents, &diff.file).map_err(RestoreError::ReadMemory)?;
            diff.memory.extents.iter().for_each(|extent| own.add(*extent));
        }
        let userfault = match self.paging {
            Paging::Map => None,
            Paging::Userfault => {
                let pager = Userfault::new(self.userfaultfd.as_ref(), &memory, &full.file)?;
                let (pages, used) = (size / 4096, pager.used());
                for (first, count) in
                    self.working_set.loaded.iter().filter(|(first, _)| u64::from(*first) < pages)
                {
                    let bytes = |pages: u32| usize::try_from(pages).unwrap_or(0).saturating_mul(PAGE);
                    used.mark_dirty(bytes(*first), bytes(*count));
                }
                Some(pager)
            }
        };
        let base = Base { state: full.state.clone(), memory: full.file.clone(), id: full.memory.id };
        let mut ram = Ram::restored(&memory, base, own, self.memory.id, self.options);
        ram.first_trial = is_second_trial.then(|| self.working_set.clone());
        Ok((ram, userfault))
    }

    /// Copies the memory of a full snapshot into `memory`, which is zero.
    ///
    /// # Errors
    /// The snapshot is a diff, or cannot be read.
    pub fn copy_memory(&self, memory: &GuestMemory) -> Result<(), RestoreError> {
        let [Layer { file, .. }] = self.layers.as_slice() else {
            return Err(RestoreError::MemoryFile("a diff needs KVM".into()));
        };
        let data = sparse::data(file, self.machine.memory);
        data.and_then(|data| sparse::read(memory, &data, file)).map_err(RestoreError::ReadMemory)
    }

    /// Memory like that of a VM that boots, with the parts of `file` that have data mapped over it. So the
    /// rest can have huge pages, and writes are not tracked.
    fn overlaid(&self, file: &File) -> Result<(Ram, Overlay), RestoreError> {
        let mib = u32::try_from(self.machine.memory / MIB).unwrap_or(u32::MAX);
        let options = MemoryConfig { huge_pages: false, fork_ready: false, ..self.options };
        let (memory, _) = memory::create_as(mib, options)?;
        let overlay = Overlay::new(&memory, file).map_err(RestoreError::ReadMemory)?;
        Ok((Ram::new(&memory, None, options), overlay))
    }

    /// The blocks of a template stay mapped: they are few, and all its VMs share them.
    fn template_memory(&self, file: &File) -> Result<Ram, RestoreError> {
        let (mut ram, overlay) = self.overlaid(file)?;
        let extents: Vec<Extent> = overlay.extents().collect();
        // Outside of the mapped parts, one page of the working set would allocate a whole huge page.
        sparse::unshare(ram.memory(), &pages::overlap(&self.working_set.loaded, &extents));
        sparse::prefetch(ram.memory(), &extents);
        ram.keep_overlay(overlay, None);
        Ok(ram)
    }

    fn memory_for_huge_pages(
        &self,
        full: &Layer,
        diffs: &[Layer],
        same_vm: bool,
    ) -> Result<Ram, RestoreError> {
        let (mut ram, overlay) = self.overlaid(&full.file)?;
        // The kernel then reads the file in pieces of a huge page.
        memory::advise(ram.memory(), self.options);
        let extents: Vec<Extent> = overlay.extents().collect();
        sparse::prefetch(ram.memory(), &pages::overlap(&self.working_set.loaded, &extents));
        for diff in diffs {
            sparse::read(ram.memory(), &diff.memory.extents, &diff.file).map_err(RestoreError::ReadMemory)?;
        }
        ram.keep_overlay(overlay, Some(Promotion::new((!same_vm).then(|| full.file.clone()), self.options)));
        Ok(ram)
    }
}
