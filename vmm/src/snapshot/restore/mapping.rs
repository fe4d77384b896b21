//! Gives a restored VM its memory.

use std::fs::File;
use std::sync::Arc;

use blixard_vmm_api::snapshot::MemoryConfig;

use super::Restore;
use crate::layout::MIB;
use crate::memory::overlay::Overlay;
use crate::memory::pages::{self, Extent};
use crate::memory::promotion::Promotion;
use crate::memory::ram::Ram;
use crate::memory::{self, sparse};
use crate::snapshot::restore_error::RestoreError;
use crate::virtio::device::GuestMemory;

impl Restore {
    fn file(&self) -> Result<&Arc<File>, RestoreError> {
        self.file.as_ref().ok_or_else(|| RestoreError::MemoryFile("none".into()))
    }

    /// Maps guest memory. `same_vm` says that no other VM uses the snapshot.
    ///
    /// # Errors
    /// It cannot be mapped or read.
    pub fn memory(&self, same_vm: bool) -> Result<Ram, RestoreError> {
        let file = self.file()?;
        if self.is_template && !self.options.track_writes {
            return self.template_memory(file);
        }
        if self.options.transparent_huge_pages && !self.options.track_writes {
            return self.memory_for_huge_pages(file, same_vm);
        }
        let size = self.machine.memory;
        let memory = memory::map_private(file, size, self.options)?;
        let is_second_trial = self.is_template && !self.working_set.touched.is_empty();
        if is_second_trial {
            // The other pages stay read-only, so KVM logs them only if the guest writes to them. The
            // prefetch avoids asynchronous page faults, which KVM always handles as writes.
            sparse::unshare(&memory, &self.working_set.loaded);
            sparse::prefetch(&memory, &self.working_set.touched);
        } else if self.is_template {
            // KVM maps a page that is writable here as writable for the guest, even on a read fault, and logs
            // it as written (`make_spte` in arch/x86/kvm/mmu/spte.c). So the log gets the read pages too.
            sparse::unshare(&memory, &sparse::data(file, size).map_err(RestoreError::ReadMemory)?);
        } else {
            sparse::prefetch(&memory, &self.working_set.loaded);
        }
        let mut ram = Ram::restored(&memory, file.clone(), self.options);
        ram.first_trial = is_second_trial.then(|| self.working_set.clone());
        Ok(ram)
    }

    /// Copies the memory of the snapshot into `memory`, which is zero.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn copy_memory(&self, memory: &GuestMemory) -> Result<(), RestoreError> {
        let file = self.file()?;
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

    fn memory_for_huge_pages(&self, file: &Arc<File>, same_vm: bool) -> Result<Ram, RestoreError> {
        let (mut ram, overlay) = self.overlaid(file)?;
        // The kernel then reads the file in pieces of a huge page.
        memory::advise(ram.memory(), self.options);
        let extents: Vec<Extent> = overlay.extents().collect();
        sparse::prefetch(ram.memory(), &pages::overlap(&self.working_set.loaded, &extents));
        ram.keep_overlay(overlay, Some(Promotion::new((!same_vm).then(|| file.clone()), self.options)));
        Ok(ram)
    }
}
