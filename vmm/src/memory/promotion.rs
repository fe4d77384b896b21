//! Moves blocks of an [`Overlay`] into huge pages while the guest runs. The kernel does that only for
//! anonymous memory, and reading the file before the guest continues would take longer with more memory.
//!
//! ```text
//!   one turn:  prepare ──────────────► replace ────────────────► plan
//!              load the blocks, and    copy each block, and put  choose the next blocks,
//!              get their huge pages    the copy in its place     and read ahead
//!                                      └─ only this holds the guest, for at most 8 MiB
//! ```
//!
//! A pass goes through all blocks. A guest that is alone with its file gets all of them moved. Forks share
//! theirs, so they get only those of which they have changed about half.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_vmm_api::snapshot::MemoryConfig;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::dirty::PAGE;
use super::overlay::{BLOCK_PAGES, Overlay};
use super::sparse;
use crate::layout::address_of_page;
use crate::virtio::device::GuestMemory;

const BLOCK: usize = BLOCK_PAGES as usize * PAGE;
const BLOCKS_PER_TURN: usize = 4;
/// How long a turn looks for blocks. The devices wait meanwhile.
const SEARCH_TIME: Duration = Duration::from_millis(1);
/// The time between two turns is this many times the length of the first.
const REST: u32 = 9;
/// The time before a pass. It doubles with each pass that moves nothing.
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(64);
/// Pages of a shared block that are compared with the file.
const SAMPLES: u32 = 8;
/// From this many runs of mapped blocks on, no run is split: `vm.max_map_count` limits their number.
const RUNS_MAX: usize = 8192;
/// One call reads at most the file's window for reading ahead, and this is its default.
const READ_AHEAD: usize = 128 << 10;

/// The progress of moving.
pub struct Promotion {
    /// The file, if other VMs share it.
    shared: Option<Arc<File>>,
    options: MemoryConfig,
    /// Where the copies are made. It has the shape of guest memory, so that the kernel joins the mappings of
    /// adjacent blocks. It is never unmapped, because other mappings may fill the gaps that blocks leave.
    copies: Option<ManuallyDrop<GuestMemory>>,
    /// The blocks of the next turn.
    chosen: Vec<u32>,
    /// Where the pass continues; 0 before it has begun.
    next: u32,
    has_moved: bool,
    /// The page faults of the process when the last pass began.
    faults: u64,
    wait: Duration,
    due: Instant,
}

/// A block with the huge page for it.
pub struct Prepared {
    block: u32,
    place: *mut u8,
    copy: *mut u8,
}

impl Promotion {
    /// `shared` is the mapped file, unless this VM is its only user.
    pub fn new(shared: Option<Arc<File>>, options: MemoryConfig) -> Self {
        let (wait, due) = (WAIT_MIN, Instant::now() + WAIT_MIN);
        Self {
            shared,
            options,
            copies: None,
            chosen: vec![],
            next: 0,
            has_moved: false,
            faults: 0,
            wait,
            due,
        }
    }

    /// When the next turn should begin.
    pub fn due(&self) -> Instant {
        self.due
    }

    /// Does all that the guest need not wait for. Blocks at addresses of the VMM that are `in_use` are left
    /// to the next pass, and so are all if the host has no huge page.
    pub fn prepare(
        &mut self,
        memory: &GuestMemory,
        in_use: &mut dyn FnMut(&Range<usize>) -> bool,
    ) -> Vec<Prepared> {
        let mut prepared = vec![];
        for block in std::mem::take(&mut self.chosen) {
            let Some(place) = address(memory, block) else { continue };
            // A file that cannot be read is an error here, but a signal in `replace`.
            if in_use(&(place.addr()..place.addr() + BLOCK))
                || !advise(place, BLOCK, libc::MADV_POPULATE_READ)
            {
                self.faults = 0;
                continue;
            }
            let Some(copy) = self.huge_page(memory, block) else {
                (self.next, self.faults) = (u32::MAX, 0);
                break;
            };
            prepared.push(Prepared { block, place, copy });
        }
        prepared
    }

    fn huge_page(&mut self, memory: &GuestMemory, block: u32) -> Option<*mut u8> {
        if self.copies.is_none() {
            let copies = super::map_empty(sparse::size(memory)).ok()?;
            super::advise(&copies, self.options);
            self.copies = Some(ManuallyDrop::new(copies));
        }
        let copy = address(self.copies.as_deref()?, block)?;
        if advise(copy, PAGE, libc::MADV_POPULATE_WRITE) && is_resident(copy.wrapping_add(BLOCK - PAGE))? {
            return Some(copy);
        }
        // The small page has brought a page table, which would keep the kernel from trying again.
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_FIXED;
        // SAFETY: the block has not been moved, so the range still belongs to `copies`. Nothing refers to it.
        let mapped =
            unsafe { libc::mmap(copy.cast(), BLOCK, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
        if mapped == libc::MAP_FAILED || !advise(copy, BLOCK, libc::MADV_HUGEPAGE) {
            self.copies = None;
        }
        None
    }

    /// Puts a huge page in place of a block. Nothing may write to the block meanwhile, or have pinned it.
    ///
    /// # Errors
    /// Guest memory has a gap now, so the VM cannot continue.
    pub fn replace(&mut self, overlay: &mut Overlay, prepared: Prepared) -> io::Result<()> {
        let Prepared { block, place, copy } = prepared;
        // SAFETY: both are mapped blocks of different mappings, to which no Rust reference exists.
        unsafe { std::ptr::copy_nonoverlapping(place, copy, BLOCK) };
        // SAFETY: the block gets a mapping with the same content and protection, so everything that uses it
        // by address stays right. The kernel notifies KVM. A block is moved once, so `copy` is not reused.
        let moved = unsafe {
            libc::mremap(copy.cast(), BLOCK, BLOCK, libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED, place)
        };
        if moved == libc::MAP_FAILED {
            let error = io::Error::last_os_error();
            advise(copy, BLOCK, libc::MADV_DONTNEED);
            self.next = u32::MAX;
            // The kernel checks its limits before it unmaps the target.
            return is_resident(place).map(drop).ok_or(error);
        }
        if sparse::is_zero(place, BLOCK) {
            advise(place, BLOCK, libc::MADV_DONTNEED);
        }
        overlay.remove(block);
        self.has_moved = true;
        Ok(())
    }

    /// Chooses the blocks and the time of the turn after the one that has `begun`.
    pub fn plan(&mut self, memory: &GuestMemory, overlay: &Overlay, begun: Instant) {
        let (until, may_split) =
            (Instant::now() + SEARCH_TIME, overlay.blocks().runs().nth(RUNS_MAX).is_none());
        let mut goes_on = self.next > 0 || self.begin_pass(overlay);
        while goes_on && self.chosen.len() < BLOCKS_PER_TURN {
            let Some(block) = overlay.next_block(self.next) else {
                goes_on = false;
                break;
            };
            self.next = block + 1;
            let splits = block.checked_sub(1).is_some_and(|before| overlay.blocks().contains(before.into()));
            if (may_split || !splits) && self.shared.as_ref().is_none_or(|it| is_changed(memory, it, block)) {
                read_ahead(memory, block);
                self.chosen.push(block);
            }
            if Instant::now() > until {
                break;
            }
        }
        let rest = if goes_on || !self.chosen.is_empty() {
            begun.elapsed() * REST
        } else {
            self.wait = if self.has_moved { WAIT_MIN } else { WAIT_MAX.min(self.wait * 2) };
            (self.next, self.has_moved) = (0, false);
            self.wait
        };
        self.due = Instant::now() + rest;
    }

    /// Shared blocks are compared only after as many page faults as there are samples. So the search costs no
    /// more than the small pages have, and an idle fork pays nothing.
    fn begin_pass(&mut self, overlay: &Overlay) -> bool {
        let faults = page_faults();
        let is_worth = faults.saturating_sub(self.faults) >= overlay.blocks().count() * u64::from(SAMPLES);
        if is_worth {
            self.faults = faults;
        }
        is_worth || self.shared.is_none()
    }
}

/// Where a block is in this process.
fn address(memory: &GuestMemory, block: u32) -> Option<*mut u8> {
    let slice = memory.get_slice(GuestAddress(address_of_page(block * BLOCK_PAGES)), BLOCK).ok()?;
    Some(slice.ptr_guard_mut().as_ptr())
}

fn advise(at: *mut u8, length: usize, advice: libc::c_int) -> bool {
    // SAFETY: the callers pass guest memory or a copy of it, to which no Rust reference exists. They drop
    // only pages that are zero or unused.
    unsafe { libc::madvise(at.cast(), length, advice) == 0 }
}

fn read_ahead(memory: &GuestMemory, block: u32) {
    let Some(place) = address(memory, block) else { return };
    for offset in (0..BLOCK).step_by(READ_AHEAD) {
        advise(place.wrapping_add(offset), READ_AHEAD, libc::MADV_WILLNEED);
    }
}

/// `None` if the page is not mapped.
fn is_resident(page: *mut u8) -> Option<bool> {
    let mut answer = 0u8;
    // SAFETY: the kernel writes one byte for the one page, and does not access the page.
    let result = unsafe { libc::mincore(page.cast(), PAGE, &raw mut answer) };
    (result == 0).then_some(answer & 1 == 1)
}

/// Whether at least half of the samples of a block differ from the file.
fn is_changed(memory: &GuestMemory, file: &File, block: u32) -> bool {
    let (mut saved, mut now) = ([0; PAGE], [0; PAGE]);
    // The distance is odd, so that a guest that writes every second page has half of the samples.
    let pages = (0..SAMPLES).map(|sample| block * BLOCK_PAGES + sample * (BLOCK_PAGES / SAMPLES + 1));
    let changed = pages.filter(|page| {
        sparse::read_at(file, &mut saved, u64::from(*page) * 4096) == Some(PAGE)
            && memory.read_slice(&mut now, GuestAddress(address_of_page(*page))).is_ok()
            && saved != now
    });
    changed.count() >= SAMPLES as usize / 2
}

/// The page faults of all threads. Those that KVM handles for the guest are among them.
fn page_faults() -> u64 {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the pointer is to a structure that the call fills.
    unsafe { libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr()) };
    // SAFETY: all fields are numbers, for which zeroes are valid.
    let usage = unsafe { usage.assume_init() };
    usage.ru_minflt.saturating_add(usage.ru_majflt).unsigned_abs()
}
