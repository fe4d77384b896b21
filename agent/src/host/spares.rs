//! The spare VMMs of this host, and which ones are wanted. Does no I/O.
//!
//! Each start asks for one spare of its kind. So a host has as many as it has lately needed at once.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::host_memory::HostMemory;
use crate::launch::spare::SpareVmm;
use crate::record::Slot;
use crate::shape::Shape;
use crate::template_files::Template;

/// A spare that no VM has taken after this time is ended, to free its memory.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The share of the host's memory that spares may take.
const MEMORY_PERCENT: u64 = 2;
/// An upper bound of what the kernel needs for a spare: stacks, page tables, namespaces and KVM's objects.
const KERNEL_BYTES: u64 = 2 << 20;

/// What a spare is prepared for.
#[derive(Debug, Clone)]
pub enum Kind {
    /// Any VM that boots. The size is only a guess.
    Blank {
        /// Number of vCPUs.
        vcpus: u8,
        /// Memory in MiB.
        memory_mib: u32,
    },
    /// The VMs of the template with this shape.
    Warm(Box<Shape>),
}

/// A spare that is ready.
#[derive(Debug)]
pub struct Spare {
    /// Its VMM.
    pub vmm: SpareVmm,
    /// The slot that gives its user id.
    pub slot: Slot,
    /// The template that it has mapped, unless it is blank.
    pub template: Option<Weak<Template>>,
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
    /// No blank spare is taken or prepared before this time.
    pub no_blanks_until: Option<Instant>,
    /// The memory of the VM that was launched last, in MiB.
    pub launched_mib: u32,
    /// The oldest comes first.
    ready: VecDeque<Spare>,
    /// Spares that have lost their slots, and must be ended.
    evicted: Vec<Spare>,
    wanted: VecDeque<Kind>,
}

impl Spares {
    /// Takes a spare of this template, or a blank one, if there is one. Asks for a new one.
    pub fn take(&mut self, kind: &Kind, template: Option<&Arc<Template>>, now: Instant) -> Option<Spare> {
        if !self.allows(template, now) {
            return None;
        }
        if self.wanted.len() < self.limit {
            self.wanted.push_back(kind.clone());
        }
        let fits = |spare: &Spare| spare.template.as_ref().map(Weak::as_ptr) == template.map(Arc::as_ptr);
        self.ready.remove(self.ready.iter().position(fits)?)
    }

    /// Whether spares of this template, or blank ones, may be used.
    pub fn allows(&self, template: Option<&Arc<Template>>, now: Instant) -> bool {
        template.map_or(self.no_blanks_until.is_none_or(|until| until <= now), |it| it.allows_spares(now))
    }

    /// The kind of the next spare that should be prepared.
    pub fn next_wanted(&mut self) -> Option<Kind> {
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

    /// How many bytes spares may take. The scheduler does not count them, so they get none unless the VM that
    /// was launched last and all spares would fit twice.
    fn room_bytes(&self, memory: HostMemory) -> u64 {
        let share = (memory.total_mib << 20) * MEMORY_PERCENT / 100;
        let needed = share.max(u64::from(self.launched_mib) << 20);
        if memory.available_mib << 20 >= 2 * needed { share } else { 0 }
    }

    /// Removes the spares that must be ended: those that are evicted, too old, without template, too many or
    /// too large for the host. The newest blank one does not expire.
    pub fn remove_unneeded(&mut self, memory: Option<HostMemory>, now: Instant) -> Vec<Spare> {
        let mut room = memory.map_or(0, |memory| self.room_bytes(memory));
        let (mut unneeded, mut has_blank) = (std::mem::take(&mut self.evicted), false);
        let mut is_full = room < KERNEL_BYTES;
        for spare in std::mem::take(&mut self.ready).into_iter().rev() {
            let is_young = now < spare.since + IDLE_MAX;
            let is_needed = match &spare.template {
                Some(template) => template.strong_count() > 0 && is_young,
                None => self.allows(None, now) && (!std::mem::replace(&mut has_blank, true) || is_young),
            };
            let left = room.checked_sub(spare.vmm.origin.bytes + KERNEL_BYTES);
            is_full |= is_needed && left.is_none();
            match left.filter(|_| is_needed && self.ready.len() < self.limit) {
                Some(left) => {
                    room = left;
                    self.ready.push_front(spare);
                }
                None => unneeded.push(spare),
            }
        }
        if is_full {
            // Each further spare would only replace another one.
            self.wanted.clear();
        }
        unneeded
    }

    /// Whether any spare may keep the files of a template open.
    pub fn hold_templates(&self) -> bool {
        let has_warm = self.ready.iter().chain(&self.evicted).any(|spare| spare.template.is_some());
        has_warm || self.are_ending || self.preparing.is_some()
    }

    /// Whether there is no spare, and none is wanted.
    pub fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.evicted.is_empty() && self.wanted.is_empty()
    }
}
