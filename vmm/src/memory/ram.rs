//! Guest memory over the life of a VM: where its pages are, which were written, and how they get into
//! snapshots.
//!
//! ```text
//!   Anonymous  its resident pages, and what is mapped over it
//!   Own        a memfd, mapped shared: its data is the memory
//!   Base       the file of a snapshot, mapped private: its data, and on top the pages written since
//! ```
//!
//! A VM boots with anonymous memory: the kernel gives it huge pages, of which a guest needs far fewer to boot
//! than of a memfd's small ones. A VM that is restored with huge pages has anonymous memory too, with an
//! [`Overlay`] from its snapshot.
//!
//! On top of a base, the first write to a page costs a fault anyway. So writes are always tracked there, and
//! the VM's own pages are known exactly.

mod outgoing;
mod pre_copy;
mod promoting;

use std::fs::File;
use std::io;
use std::sync::Arc;

use blixard_vmm_api::snapshot::MemoryConfig;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::overlay::Overlay;
use super::pages::{Extent, Pages};
use super::promotion::Promotion;
use super::sparse;
use crate::image::Images;
use crate::kvm::{KvmError, Vm};
use crate::snapshot::working_set::WorkingSet;
use crate::virtio::device::GuestMemory;

/// Why memory cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum RamError {
    /// KVM does not report what was written.
    #[error(transparent)]
    Kvm(#[from] KvmError),
    /// The memory file cannot be written.
    #[error("cannot write the memory file")]
    Write(#[source] io::Error),
    /// The kernel does not report which pages are resident.
    #[error("cannot find the pages of guest memory")]
    Resident(#[source] io::Error),
    /// The memory file of the base cannot be read.
    #[error("cannot compare guest memory with the snapshot")]
    Compare(#[source] io::Error),
}

enum Origin {
    Anonymous,
    Own(Arc<File>),
    Base(Arc<File>),
}

/// A copy of memory that is made while the VM runs. The snapshot then adds only the rest.
struct PreCopy {
    /// Kept open, so that no other file can get its inode number.
    file: File,
    /// Pages that are not copied yet; the file has a hole in their place.
    missing: Pages,
    /// Pages that were written since they were copied.
    changed: Pages,
    /// Bytes copied.
    bytes: u64,
    /// Pages that were left when this round began.
    round: u64,
    /// See [`Ram::held_pieces`].
    held_pieces: u32,
}

/// Guest memory.
pub struct Ram {
    memory: GuestMemory,
    options: MemoryConfig,
    origin: Origin,
    /// Kernel and initramfs, if they are mapped from their files.
    images: Images,
    overlay: Overlay,
    promotion: Option<Box<Promotion>>,
    /// Pages that the VM has written on top of its base, if it has one.
    own: Pages,
    tracked: bool,
    pre_copy: Option<PreCopy>,
    /// During a live migration: the pages that were written since its last round began.
    unsent: Option<Pages>,
    /// In the second trial start of a template: the result of the first.
    pub first_trial: Option<WorkingSet>,
    /// See [`blixard_vmm_api::VmConfig::swap_counter`].
    pub swap_counter: Option<File>,
}

impl Ram {
    /// Memory of a VM that boots. `file` is what it is mapped from; without one it is anonymous.
    pub fn new(memory: &GuestMemory, file: Option<Arc<File>>, options: MemoryConfig) -> Self {
        let origin = file.map_or(Origin::Anonymous, Origin::Own);
        Self::with(memory, origin, options, false)
    }

    /// Memory that is privately mapped from `base`.
    pub fn restored(memory: &GuestMemory, base: Arc<File>, options: MemoryConfig) -> Self {
        Self::with(memory, Origin::Base(base), options, true)
    }

    fn with(memory: &GuestMemory, origin: Origin, options: MemoryConfig, tracked: bool) -> Self {
        let pages = if tracked { sparse::size(memory) / 4096 } else { 0 };
        if tracked {
            track(memory);
        }
        Self {
            memory: memory.clone(),
            options,
            origin,
            images: Images::default(),
            overlay: Overlay::default(),
            promotion: None,
            own: Pages::new(pages),
            tracked,
            pre_copy: None,
            unsent: None,
            first_trial: None,
            swap_counter: None,
        }
    }

    /// Stores which parts of memory are mapped from kernel and initramfs.
    pub fn keep(&mut self, images: Images) {
        self.images = images;
    }

    /// The pages that are mapped from kernel and initramfs, or from a snapshot or template.
    pub fn mapped(&self) -> Vec<Extent> {
        self.images.extents().chain(self.overlay.extents()).collect()
    }

    /// Whether KVM has to log writes.
    pub fn is_tracked(&self) -> bool {
        self.tracked
    }

    /// The memory.
    pub fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    /// Collects the pages that were written until now.
    fn collect(&mut self, vm: &Vm) -> Result<(), RamError> {
        if !self.tracked {
            return Ok(());
        }
        let mut fresh = Pages::new(sparse::size(&self.memory) / 4096);
        let mut first = 0;
        // The entries of rings go into the maps of the regions.
        vm.rings().map_or(Ok(()), |rings| rings.collect()).map_err(KvmError::from)?;
        for (slot, region) in (0..).zip(self.memory.iter()) {
            let words = fresh.words_from(first);
            if vm.rings().is_none() {
                let log = vm.take_log(slot, usize::try_from(region.len()).unwrap_or(0))?;
                words.iter_mut().zip(log).for_each(|(word, log)| *word = log);
            }
            region.bitmap().map().take_into(words);
            first += region.len() / 4096;
        }
        self.own.add_all(&fresh);
        self.pre_copy.iter_mut().for_each(|copy| copy.changed.add_all(&fresh));
        self.unsent.iter_mut().for_each(|unsent| unsent.add_all(&fresh));
        // A vCPU with a full ring may have marked some of these pages, and not yet have made KVM record the
        // next writes to them. This waits for it, because the caller may copy the pages at once.
        vm.rings().map_or(Ok(()), |rings| rings.collect()).map_err(KvmError::from)?;
        Ok(())
    }

    /// The working set, from the pages that are recorded as written on top of the base. Returns `None`
    /// without a base or `track_writes`.
    ///
    /// # Errors
    /// KVM does not report what was written, or the base cannot be read.
    pub fn working_set(&mut self, vm: &Vm) -> Result<Option<WorkingSet>, RamError> {
        self.collect(vm)?;
        let (Origin::Base(base), true) = (&self.origin, self.options.track_writes) else { return Ok(None) };
        let mut pages = self.own.clone();
        // The free blocks that a guest reports to the balloon are recorded like writes.
        pages.remove_whole_blocks();
        if let Some(first) = &self.first_trial {
            return Ok(Some(first.with_written(&pages)));
        }
        WorkingSet::of_trial(&self.memory, base, &pages).map(Some).map_err(RamError::Compare)
    }

    /// Pages that may have content.
    ///
    /// # Errors
    /// The system does not tell.
    pub fn content(&self) -> Result<Pages, RamError> {
        let size = sparse::size(&self.memory);
        let mut pages = match &self.origin {
            Origin::Anonymous => {
                sparse::used(&self.memory, self.swap_counter.as_ref()).map_err(RamError::Resident)?
            }
            Origin::Own(_) => Pages::new(size / 4096),
            Origin::Base(_) => self.own.clone(),
        };
        if let Origin::Own(file) | Origin::Base(file) = &self.origin {
            sparse::data(file, size).map_err(RamError::Write)?.into_iter().for_each(|e| pages.add(e));
        }
        self.mapped().into_iter().for_each(|extent| pages.add(extent));
        Ok(pages)
    }

    /// Writes all memory that is not zero to `file`. Returns the number of bytes.
    ///
    /// # Errors
    /// KVM does not report what was written, or the file cannot be written.
    pub fn write_full(&mut self, vm: &Vm, file: &File) -> Result<u64, RamError> {
        self.collect(vm)?;
        match self.pre_copy.take() {
            Some(copy) if copy.is_to(file).map_err(RamError::Write)? => copy.finish(&self.memory),
            _ => {
                self.empty(file)?;
                sparse::write(&self.memory, self.content()?.runs(), file)
            }
        }
        .map_err(RamError::Write)
    }

    fn empty(&self, file: &File) -> Result<(), RamError> {
        file.set_len(0).and_then(|()| file.set_len(sparse::size(&self.memory))).map_err(RamError::Write)
    }

    /// Starts to record writes, unless they are recorded already. vhost-net follows after a pause.
    fn begin_tracking(&mut self, vm: &Vm) -> Result<(), RamError> {
        if self.tracked {
            return Ok(());
        }
        vm.set_memory(&self.memory, true)?;
        track(&self.memory);
        self.tracked = true;
        self.own = Pages::new(sparse::size(&self.memory) / 4096);
        Ok(())
    }

    /// Stops recording the guest's writes, unless something needs them. KVM goes through its page tables to
    /// use huge pages again, so the VM should run meanwhile. The VMM's own writes are still recorded, which
    /// costs next to nothing.
    pub fn end_tracking(&mut self, vm: &Vm) {
        let is_copied = self.pre_copy.is_some() || self.unsent.is_some();
        let needed = is_copied || matches!(self.origin, Origin::Base(_));
        if self.tracked && !needed {
            // If this fails, KVM continues to record writes, which only costs the guest time.
            let _ = vm.set_memory(&self.memory, false);
            self.tracked = false;
        }
    }
}

fn track(memory: &GuestMemory) {
    for region in memory.iter() {
        region.bitmap().map().track(usize::try_from(region.len()).unwrap_or(0));
    }
}
