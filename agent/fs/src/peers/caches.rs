//! Decides how long the guest may trust names and attributes, and collects the changes that outdate them.
//!
//! Init refreshes what changes in watched folders, so those answers last long. All others last a second. If
//! the guest uses locks, they must not be cached at all.

use std::collections::HashSet;
use std::ffi::CStr;
use std::time::{Duration, Instant};

use rustix::fs::{StatVfsMountFlags, fstatfs, fstatvfs};
use virtiofsd::filesystem::FileSystem;
use virtiofsd::fuse::{Attr, ROOT_ID};

use super::changes::Changes;
use super::names::{Names, is_folder, is_regular, stamp};
use super::watch::{Event, Watch};
use crate::files::{Files, daemon};

const LONG: Duration = Duration::from_secs(600);
const SHORT: Duration = Duration::from_secs(1);
/// The guest counts from the moment when it reads an answer.
const LATENESS: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct Caches {
    pub names: Names,
    pub changes: Changes,
    /// Present if init repeats changes.
    pub watch: Option<Watch>,
    /// The folders and single files of which init learns each change.
    followed: HashSet<u64>,
    /// The top holds the parts of a share and never changes. A part may be a single file.
    has_parts: bool,
    /// When the last answer expires that init does not refresh.
    pub unfollowed_until: Option<Instant>,
    pub uses_locks: bool,
}

impl Caches {
    /// Begins to watch, also what the guest has cached so far.
    pub fn follow(&mut self, files: &Files) {
        self.watch = Watch::new().ok();
        let is_fixed = |top| {
            fstatfs(&top).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC)
                && fstatvfs(&top).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY))
        };
        // Linux does not watch a tmpfs and a subvolume of Btrfs in one group.
        self.has_parts = files.open(ROOT_ID, libc::O_RDONLY).is_ok_and(is_fixed);
        if self.has_parts {
            self.followed.insert(ROOT_ID);
        } else {
            self.start_watching(files, ROOT_ID, libc::S_IFDIR);
        }
        let known: Vec<(u64, u32)> = self.names.nodes().iter().map(|(id, node)| (*id, node.mode)).collect();
        for (node, mode) in known {
            self.start_watching(files, node, mode);
            self.changes.compare_all();
        }
    }

    /// Returns whether the node has got a watch.
    fn start_watching(&mut self, files: &Files, node: u64, mode: u32) -> bool {
        let is_part = || self.has_parts && self.names.place_of(node).is_some_and(|place| place.0 == ROOT_ID);
        let is_needed = is_folder(mode) || (is_regular(mode) && is_part());
        let Some(watch) = self.watch.as_mut().filter(|it| is_needed && !it.has(node)) else { return false };
        let added = files.open(node, libc::O_RDONLY).and_then(|file| watch.add(node, &file, is_folder(mode)));
        if matches!(added, Ok(true)) {
            self.followed.insert(node);
        }
        added.is_ok()
    }

    /// Takes the events that have happened so far.
    pub fn collect(&mut self) {
        for event in self.watch.as_mut().map(Watch::read).unwrap_or_default() {
            match event {
                Event::In(folder, name, mask) => self.changes.add((folder, name), mask),
                Event::Of(file, mask) => {
                    self.names.place_of(file).into_iter().for_each(|it| self.changes.add(it.clone(), mask));
                }
                Event::Lost => self.changes.compare_all(),
            }
        }
    }

    /// Finds a change that has no event, such as a write through a mapping.
    pub fn compare(&mut self, files: &Files, node: u64) {
        if self.watch.is_some()
            && files.attributes(node).is_ok_and(|now| self.names.is_outdated(node, &now))
            && let Some(place) = self.names.place_of(node)
        {
            self.changes.add(place.clone(), 0);
        }
    }

    /// The guest gets a reference to `node`.
    pub fn found(&mut self, files: &Files, folder: u64, name: &CStr, node: u64, attributes: &Attr) {
        if self.names.add(folder, name, node, attributes)
            && self.start_watching(files, node, attributes.mode)
            && files.attributes(node).is_ok_and(|now| stamp(&now) != stamp(attributes))
        {
            // It has changed between the lookup and the watch.
            self.changes.add((folder, name.to_owned()), 0);
        }
    }

    /// Returns how many of the references the library may drop.
    pub fn forget(&mut self, files: &Files, node: u64, count: u64) -> u64 {
        // Afterwards, the guest's own changes would no longer be repeated for the twin.
        if self.watch.as_ref().is_some_and(|watch| watch.has_twin(node)) {
            self.collect();
        }
        let counted = self.names.forget(node, count);
        while let Some(node) = self.names.take_unused() {
            self.followed.remove(&node);
            self.watch.iter_mut().for_each(|watch| watch.remove(node, || files.open(node, libc::O_RDONLY)));
            files.host.forget(daemon(), node, 1);
        }
        counted
    }

    pub fn is_followed(&self, node: u64) -> bool {
        self.followed.contains(&node)
    }

    /// Whether init learns of each change of this file's content.
    pub fn is_in_followed(&self, file: u64) -> bool {
        let is_real = |folder: u64| self.is_followed(folder) && !(self.has_parts && folder == ROOT_ID);
        self.is_followed(file) || self.names.place_of(file).is_some_and(|place| is_real(place.0))
    }

    pub fn timeout_of_name(&mut self, folder: u64) -> Duration {
        if self.is_followed(folder) { LONG } else { self.unfollowed() }
    }

    pub fn timeout_of_attributes(&mut self, node: u64, attributes: &Attr) -> Duration {
        self.names.show(node, attributes);
        if self.is_followed(node) {
            LONG
        } else if !is_folder(attributes.mode) && self.is_in_followed(node) {
            // Another name of the file may be in a folder that is not watched.
            if attributes.nlink > 1 { self.unfollowed() } else { LONG }
        } else if node == ROOT_ID {
            // The guest asks before init's greeting, which must not delay the first lock.
            Duration::ZERO
        } else if self.names.place_of(node).is_none() {
            SHORT
        } else {
            self.unfollowed()
        }
    }

    fn unfollowed(&mut self) -> Duration {
        if self.uses_locks {
            return Duration::ZERO;
        }
        self.unfollowed_until = Some(Instant::now() + SHORT + LATENESS);
        SHORT
    }
}
