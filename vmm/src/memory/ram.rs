//! Guest memory over the life of a VM: where its pages are, which were written, and how they get into
//! snapshots and forks.
//!
//! ```text
//!   Anonymous  its resident pages, and what is mapped over it              ── freeze(), by copying ──►  Base
//!   Own        a memfd, mapped shared: its data is the memory              ── freeze(), in place ────►  Base
//!   Base       a frozen file, mapped private: the file's data, and on top the pages that were written since
//! ```
//!
//! A VM boots with anonymous memory: the kernel gives it huge pages, of which a guest needs far fewer to boot
//! than of a memfd's small ones. The first fork copies the resident pages to a file, once. A VM that is made
//! to be forked (`memory.fork_ready`) has that file from the start.
//!
//! A VM that is restored with huge pages has anonymous memory too, with an [`Overlay`] from its snapshot.
//!
//! On top of a base, the first write to a page costs a fault anyway. So writes are always tracked there, and
//! the VM's own pages are known exactly. A VM that boots is not tracked before its first snapshot, even if
//! diffs are wanted (`memory.track_writes`): KVM tracks pages of 4 KiB, and a guest that boots writes
//! thousands of them for the first time.

mod outgoing;
mod pre_copy;
mod promoting;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use blixard_vmm_api::snapshot::MemoryConfig;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::overlay::{self, Overlay};
use super::pages::{Extent, Pages};
use super::promotion::Promotion;
use super::{MemoryError, advise, memory_file, sparse};
use crate::image::Images;
use crate::kvm::{KvmError, Vm};
use crate::snapshot::Id;
use crate::snapshot::working_set::WorkingSet;
use crate::virtio::device::GuestMemory;

/// Why memory cannot be written or frozen.
#[derive(Debug, thiserror::Error)]
pub enum RamError {
    /// Writes were not recorded.
    #[error("cannot write a diff: writes are not tracked (memory.track_writes)")]
    NotTracked,
    /// There is no snapshot that the diff could be based on.
    #[error("cannot write a diff: there was no snapshot yet")]
    NoSnapshot,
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
    /// Memory cannot be frozen.
    #[error("cannot freeze guest memory: {call}")]
    Freeze {
        /// The call.
        call: &'static str,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The memory file cannot be created.
    #[error(transparent)]
    File(#[from] MemoryError),
}

/// A frozen file that memory is based on.
#[derive(Clone)]
pub struct Base {
    /// The state file that belongs to it.
    pub state: Arc<File>,
    /// The memory file.
    pub memory: Arc<File>,
    /// Its id.
    pub id: Id,
}

enum Origin {
    Anonymous,
    Own(Arc<File>),
    Base(Base),
}

/// What was written to a memory file.
pub struct Written {
    /// The snapshot that the file is based on. Without one, the file has all pages that are not zero.
    pub parent: Option<Id>,
    /// Pages of a diff.
    pub extents: Vec<Extent>,
    /// Number of bytes written.
    pub bytes: u64,
}

/// Memory frozen for children.
pub struct Frozen {
    /// What was written for the fork, if anything.
    pub written: Written,
    /// The memory file of the fork.
    pub memory: Arc<File>,
    /// The base of that file, if it is a diff.
    pub base: Option<Base>,
}

/// A copy of memory that is made while the VM runs. The snapshot or fork then adds only the rest.
struct PreCopy {
    /// Kept open, so that no other file can get its inode number.
    file: Arc<File>,
    /// The copy is for a fork, and the file is our own.
    for_fork: bool,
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
    /// The last snapshot, and the pages that were written since.
    snapshot: Option<Id>,
    since: Pages,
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

    /// Memory that is privately mapped from `base`, with `own` pages changed since. Together they are
    /// snapshot `id`.
    pub fn restored(memory: &GuestMemory, base: Base, own: Pages, id: Id, options: MemoryConfig) -> Self {
        let mut ram = Self::with(memory, Origin::Base(base), options, true);
        ram.own = own;
        ram.snapshot = Some(id);
        ram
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
            snapshot: None,
            since: Pages::new(pages),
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
        self.since.add_all(&fresh);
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
        WorkingSet::of_trial(&self.memory, &base.memory, &pages).map(Some).map_err(RamError::Compare)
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
        if let Origin::Own(file) | Origin::Base(Base { memory: file, .. }) = &self.origin {
            sparse::data(file, size).map_err(RamError::Write)?.into_iter().for_each(|e| pages.add(e));
        }
        self.mapped().into_iter().for_each(|extent| pages.add(extent));
        Ok(pages)
    }

    /// Whether the next fork has to copy memory. Memory of any other origin is frozen in place, or has a
    /// frozen base.
    pub fn moves_for_fork(&self) -> bool {
        matches!(self.origin, Origin::Anonymous)
    }

    /// Writes all memory that is not zero to `file`, which becomes the memory file of snapshot `id`.
    ///
    /// # Errors
    /// KVM does not report what was written, or the file cannot be written.
    pub fn write_full(&mut self, vm: &Vm, file: &File, id: Id) -> Result<Written, RamError> {
        self.collect(vm)?;
        let bytes = match self.pre_copy.take() {
            Some(copy) if copy.is_to(Some(file)).map_err(RamError::Write)? => {
                copy.finish(&self.memory).map_err(RamError::Write)?
            }
            _ => {
                self.empty(file)?;
                sparse::write(&self.memory, self.content()?.runs(), file).map_err(RamError::Write)?
            }
        };
        if self.options.track_writes {
            self.begin_tracking(vm)?;
        }
        self.begin_interval(id);
        Ok(Written { parent: None, extents: vec![], bytes })
    }

    /// Writes the pages that changed since the last snapshot to `file`, which becomes the memory file of
    /// snapshot `id`.
    ///
    /// # Errors
    /// There is no earlier snapshot, or as [`Self::write_full`].
    pub fn write_diff(&mut self, vm: &Vm, file: &File, id: Id) -> Result<Written, RamError> {
        if !self.tracked && !self.options.track_writes {
            return Err(RamError::NotTracked);
        }
        let parent = self.snapshot.ok_or(RamError::NoSnapshot)?;
        self.collect(vm)?;
        self.empty(file)?;
        let extents = self.since.extents();
        let bytes = sparse::write(&self.memory, extents.iter().copied(), file).map_err(RamError::Write)?;
        self.begin_interval(id);
        Ok(Written { parent: Some(parent), extents, bytes })
    }

    fn begin_interval(&mut self, id: Id) {
        self.snapshot = Some(id);
        self.since.clear();
    }

    fn empty(&self, file: &File) -> Result<(), RamError> {
        file.set_len(0).and_then(|()| file.set_len(sparse::size(&self.memory))).map_err(RamError::Write)
    }

    /// Freezes memory, so that children can share it. `state` is the state file of the fork, and `id` its id.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn freeze(&mut self, vm: &Vm, state: &Arc<File>, id: Id) -> Result<Frozen, RamError> {
        self.collect(vm)?;
        if let Origin::Base(base) = &self.origin {
            let base = base.clone();
            let file = self.new_file()?;
            let extents = self.own.extents();
            let bytes =
                sparse::write(&self.memory, extents.iter().copied(), &file).map_err(RamError::Write)?;
            super::seal(&file).map_err(RamError::Write)?;
            let written = Written { parent: Some(base.id), extents, bytes };
            return Ok(Frozen { written, memory: file, base: Some(base) });
        }
        let (memory, bytes) = if let Origin::Own(file) = &self.origin {
            let file = file.clone();
            self.map_frozen(&file, 0, u64::MAX)?;
            (file, 0)
        } else {
            let moved = match self.pre_copy.take().filter(|copy| copy.for_fork) {
                Some(copy) => {
                    let bytes = copy.finish(&self.memory).map_err(RamError::Write)?;
                    self.map_frozen(&copy.file, 0, u64::MAX)?;
                    (copy.file, bytes)
                }
                None => {
                    let file = self.new_file()?;
                    let bytes = self.move_to(&file)?;
                    (file, bytes)
                }
            };
            self.images = Images::default();
            self.keep_overlay(Overlay::default(), None);
            moved
        };
        self.freeze_own(vm, &memory)?;
        self.origin = Origin::Base(Base { state: state.clone(), memory: memory.clone(), id });
        let written = Written { parent: None, extents: vec![], bytes };
        Ok(Frozen { written, memory, base: None })
    }

    fn new_file(&self) -> Result<Arc<File>, RamError> {
        let file = memory_file(sparse::size(&self.memory), false).map_err(MemoryError::Create)?;
        Ok(Arc::new(file))
    }

    /// Copies anonymous memory to `file` and maps the file in its place, piece by piece. At most one piece
    /// exists twice at any time, so a limit on memory that was enough before still is. Returns the number of
    /// bytes copied.
    ///
    /// If a copy fails, only a part of memory has moved. All content is still there, and the next fork finds
    /// it: the kernel reports pages of a memfd as resident, like anonymous ones. So the VM can continue, and
    /// the next fork starts over.
    fn move_to(&mut self, file: &File) -> Result<u64, RamError> {
        let pages = self.content()?;
        let (mut bytes, mut at, size) = (0, 0, sparse::size(&self.memory));
        while at < size {
            let end = size.min(at + MOVE_PIECE);
            let copied = sparse::write(&self.memory, pages.within(at / 4096, end / 4096), file);
            bytes += copied.map_err(RamError::Write)?;
            self.map_frozen(file, at, end)?;
            at = end;
        }
        Ok(bytes)
    }

    /// Maps bytes `from` to `to` of the file over guest memory that has the same content. Later writes do not
    /// change the file.
    fn map_frozen(&self, file: &File, from: u64, to: u64) -> Result<(), RamError> {
        overlay::map_over(&self.memory, file, from, to)
            .map_err(|source| RamError::Freeze { call: "mmap", source })
    }

    /// Seals the file, which is mapped: from now on the VM keeps its writes to itself.
    fn freeze_own(&mut self, vm: &Vm, file: &File) -> Result<(), RamError> {
        advise(&self.memory, self.options);
        // SAFETY: an fcntl on a descriptor that we own, with an integer argument.
        if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_ADD_SEALS, F_SEAL_FUTURE_WRITE) } != 0 {
            let source = io::Error::last_os_error();
            return Err(RamError::Freeze { call: "seal", source });
        }
        self.begin_tracking(vm)?;
        self.own.clear();
        Ok(())
    }

    /// Starts to record writes, unless they are recorded already. vhost-net follows after a pause.
    fn begin_tracking(&mut self, vm: &Vm) -> Result<(), RamError> {
        if self.tracked {
            return Ok(());
        }
        vm.set_memory(&self.memory, true)?;
        track(&self.memory);
        self.tracked = true;
        let pages = sparse::size(&self.memory) / 4096;
        (self.own, self.since) = (Pages::new(pages), Pages::new(pages));
        // What was written between the last snapshot and now is unknown, so no diff can be based on it.
        self.snapshot = None;
        Ok(())
    }

    /// Stops recording the guest's writes, unless something needs them. KVM goes through its page tables to
    /// use huge pages again, so the VM should run meanwhile. The VMM's own writes are still recorded, which
    /// costs next to nothing.
    pub fn end_tracking(&mut self, vm: &Vm) {
        let is_copied = self.pre_copy.is_some() || self.unsent.is_some();
        let needed = is_copied || self.options.track_writes || matches!(self.origin, Origin::Base(_));
        if self.tracked && !needed {
            // If this fails, KVM continues to record writes, which only costs the guest time.
            let _ = vm.set_memory(&self.memory, false);
            self.tracked = false;
        }
    }
}

/// Bytes that are moved to a file at a time, a multiple of the largest page of anonymous memory.
const MOVE_PIECE: u64 = 8 << 20;
/// Seal that forbids all writes to a file, except through shared mappings that exist already. That of the VM
/// has been replaced by a private one.
const F_SEAL_FUTURE_WRITE: libc::c_int = 0x0010;

fn track(memory: &GuestMemory) {
    for region in memory.iter() {
        region.bitmap().map().track(usize::try_from(region.len()).unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::layout::MIB;

    #[test]
    fn memory_that_was_moved_only_partly_is_intact_and_can_be_moved_later() {
        let memory = crate::memory::create(24).unwrap();
        let mut ram = Ram::new(&memory, None, MemoryConfig::default());
        let places = [0, 4 * MIB, 8 * MIB - 8, 8 * MIB, 17 * MIB, 24 * MIB - 8].map(GuestAddress);
        let check = || places.map(|at| memory.read_obj::<u64>(at).unwrap()) == places.map(|at| at.0 + 1);
        places.iter().for_each(|at| memory.write_obj(at.0 + 1, *at).unwrap());
        // This file cannot grow, so only the first piece has room.
        let small = memory_file(8 * MIB, false).unwrap();
        let error = ram.move_to(&small).unwrap_err();
        assert!(matches!(error, RamError::Write(_)), "{error}");
        drop(small);
        assert!(check());
        let file = memory_file(24 * MIB, false).unwrap();
        assert_eq!(ram.move_to(&file).unwrap(), 6 * 4096);
        assert!(check());
        // What is written now stays out of the file.
        memory.write_obj(7u64, places[4]).unwrap();
        use std::os::unix::fs::FileExt;
        for at in places {
            let mut word = [0; 8];
            file.read_exact_at(&mut word, at.0).unwrap();
            assert_eq!(u64::from_le_bytes(word), at.0 + 1);
        }
    }
}
