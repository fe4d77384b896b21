//! The locks that the guest holds. The host's kernel holds them too, until the daemon ends.
//!
//! A `flock` belongs to the description of its handle. For `fcntl`, the daemon decides among the guest's
//! owners, and one description for each file holds the union of their locks. So the guest gets the process
//! of a conflicting lock, and an error for a deadlock.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;
use std::time::Duration;

use rustix::fs::{FlockOperation, OFlags, fcntl_getfl, flock};
use serde::{Deserialize, Serialize};

use super::host_lock;
use super::ranges::{END, Lock, Ranges};
use crate::files::Files;

/// Locks use memory of the host's kernel, and each locked file a descriptor.
const RANGES_MAX: usize = 10_000;
const FILES_MAX: usize = 4096;
/// The coarsest clock with which Linux stamps files.
const TICK: Duration = Duration::from_millis(10);

/// A lock that the guest asks for or has.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Wish {
    pub node: u64,
    pub lock: Lock,
    pub is_flock: bool,
    /// The file is memory that its users share, so they must all be in one VM.
    pub is_memory: bool,
}

struct Locked {
    file: File,
    is_writable: bool,
    is_memory: bool,
    ranges: Ranges,
}

impl Locked {
    /// The description may belong to a handle, whose reads and writes its locks do not disturb.
    fn open(files: &Files, wish: &Wish) -> io::Result<Self> {
        let file = files.of_handle(wish.node, wish.lock.handle)?;
        let access = fcntl_getfl(&file)? & OFlags::RWMODE;
        // Another owner may need a lock for reading.
        let wider = (access == OFlags::WRONLY).then(|| files.open(wish.node, libc::O_RDWR).ok());
        let (file, is_writable) = (wider.flatten().unwrap_or(file), access != OFlags::RDONLY);
        Ok(Self { file, is_writable, is_memory: wish.is_memory, ranges: Ranges::default() })
    }

    fn take(&mut self, files: &Files, wish: &Wish) -> io::Result<()> {
        let Lock { first, last, is_exclusive, .. } = wish.lock;
        if self.ranges.conflict(&wish.lock).is_some() {
            return Err(io::Error::from_raw_os_error(libc::EAGAIN));
        }
        if is_exclusive && !self.is_writable {
            // All locks so far are shared, so two descriptions can have them for a moment.
            let mut wider = Self::open(files, wish)?;
            for held in self.ranges.all() {
                let (first, last) = if self.is_memory { (0, END) } else { (held.first, held.last) };
                host_lock::set(&wider.file, libc::F_RDLCK, first, last)?;
            }
            wider.ranges = std::mem::take(&mut self.ranges);
            *self = wider;
        }
        if self.is_memory {
            host_lock::set(&self.file, host_lock::kind(self.is_writable), 0, END)?;
        } else {
            host_lock::set(&self.file, host_lock::kind(is_exclusive), first, last)?;
        }
        self.ranges.set(wish.lock);
        Ok(())
    }

    fn clear(&mut self, owner: u64, first: u64, last: u64) {
        self.ranges.clear(owner, first, last);
        for (first, last) in self.ranges.gaps(first, last).into_iter().filter(|_| !self.is_memory) {
            let _ends_with_the_last_lock = host_lock::set(&self.file, libc::F_UNLCK, first, last);
        }
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        let _ends_with_the_handle = host_lock::set(&self.file, libc::F_UNLCK, 0, END);
    }
}

#[derive(Default)]
pub struct Locks {
    by_node: HashMap<u64, Locked>,
    /// By their handles.
    flocks: HashMap<u64, Wish>,
    /// Only its time shows the guest that a file has changed. So the next holder must not write in the same
    /// tick as this one.
    pub waits_for_tick: bool,
}

impl Locks {
    /// Fails with `EAGAIN` if somebody else has the lock.
    pub fn take(&mut self, files: &Files, wish: &Wish) -> io::Result<()> {
        let full = || Err(io::Error::from_raw_os_error(libc::ENOLCK));
        if wish.is_flock {
            let file = files.of_handle(wish.node, wish.lock.handle)?;
            // Linux drops the old lock even if it cannot give the new one.
            self.flocks.remove(&wish.lock.handle);
            let operation = match wish.lock.is_exclusive {
                true => FlockOperation::NonBlockingLockExclusive,
                false => FlockOperation::NonBlockingLockShared,
            };
            flock(&file, operation)?;
            self.flocks.insert(wish.lock.handle, *wish);
            return Ok(());
        }
        if self.ranges() >= RANGES_MAX {
            return full();
        }
        let has_room = self.by_node.len() < FILES_MAX;
        match self.by_node.entry(wish.node) {
            Entry::Occupied(mut locked) => locked.get_mut().take(files, wish),
            Entry::Vacant(_) if !has_room => full(),
            Entry::Vacant(place) => {
                let mut locked = Locked::open(files, wish)?;
                locked.take(files, wish)?;
                place.insert(locked);
                Ok(())
            }
        }
    }

    fn ranges(&self) -> usize {
        self.by_node.values().map(|locked| locked.ranges.all().len()).sum()
    }

    pub fn give_up(&mut self, files: &Files, wish: &Wish) -> io::Result<()> {
        let Lock { owner, handle, first, last, .. } = wish.lock;
        if wish.is_flock {
            return self.end_flock(files, handle);
        }
        let splits = |held: &Lock| held.owner == owner && held.first < first && last < held.last;
        if self.on(wish.node).iter().any(splits) && self.ranges() >= RANGES_MAX {
            return Err(io::Error::from_raw_os_error(libc::ENOLCK));
        }
        self.clear(wish.node, owner, first, last);
        Ok(())
    }

    /// A process loses its locks on a file when it closes any descriptor of it.
    pub fn closed(&mut self, node: u64, owner: u64) {
        self.clear(node, owner, 0, END);
    }

    /// The locks of an open file description end with its last descriptor.
    pub fn released(&mut self, files: &Files, node: u64, handle: u64) {
        let _ends_with_the_handle = self.end_flock(files, handle);
        while let Some(owner) = self.on(node).iter().find(|held| held.handle == handle).map(|it| it.owner) {
            self.closed(node, owner);
        }
    }

    fn on(&self, node: u64) -> &[Lock] {
        self.by_node.get(&node).map_or(&[], |locked| locked.ranges.all())
    }

    fn clear(&mut self, node: u64, owner: u64, first: u64, last: u64) {
        if self.on(node).iter().any(|held| held.owner == owner && held.is_exclusive) {
            self.let_clock_tick();
        }
        let Entry::Occupied(mut locked) = self.by_node.entry(node) else { return };
        locked.get_mut().clear(owner, first, last);
        if locked.get().ranges.all().is_empty() {
            locked.remove();
        }
    }

    fn end_flock(&mut self, files: &Files, handle: u64) -> io::Result<()> {
        let Some(held) = self.flocks.remove(&handle) else { return Ok(()) };
        if held.lock.is_exclusive {
            self.let_clock_tick();
        }
        Ok(flock(files.of_handle(held.node, handle)?, FlockOperation::Unlock)?)
    }

    fn let_clock_tick(&self) {
        if self.waits_for_tick {
            std::thread::sleep(TICK);
        }
    }

    /// The `fcntl` lock of another owner in this guest that excludes the wish.
    pub fn conflict_in_guest(&self, wish: &Wish) -> Option<Lock> {
        self.by_node.get(&wish.node).filter(|_| !wish.is_flock)?.ranges.conflict(&wish.lock)
    }

    /// The answer to `F_GETLK`.
    pub fn conflict(&self, files: &Files, wish: &Wish) -> io::Result<Option<Lock>> {
        if let Some(held) = self.conflict_in_guest(wish) {
            return Ok(Some(held));
        }
        let Lock { first, last, is_exclusive, handle, .. } = wish.lock;
        let on_host = |file: &File| host_lock::conflict(file, host_lock::kind(is_exclusive), first, last);
        match self.by_node.get(&wish.node) {
            Some(locked) => on_host(&locked.file),
            None => on_host(&files.of_handle(wish.node, handle)?),
        }
    }

    /// [`Self::take`] gives them to another daemon.
    pub fn held(&self) -> Vec<Wish> {
        let mut all: Vec<Wish> = self.flocks.values().copied().collect();
        for (&node, locked) in &self.by_node {
            let wish = |&lock| Wish { node, lock, is_flock: false, is_memory: locked.is_memory };
            all.extend(locked.ranges.all().iter().map(wish));
        }
        all
    }
}
