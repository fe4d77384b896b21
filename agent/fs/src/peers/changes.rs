//! The changes of others that init has not repeated yet.

use std::collections::{HashMap, VecDeque};
use std::io;

use blixard_vmm_api::share_link::{Change, Step};
use virtiofsd::filename::LookupName;
use virtiofsd::filesystem::{Entry, FileSystem};
use virtiofsd::fuse::ROOT_ID;

use super::names::{Names, Place, is_folder, is_regular, stamp};
use super::watch::{GONE, NEW};
use crate::files::{Files, daemon};

/// With more, the daemon compares all files of the guest's cache instead.
const PLACES_MAX: usize = 16_384;

/// Changes are numbered, so that a lock can wait for those before it.
#[derive(Default)]
pub struct Changes {
    /// No place stands for all that the guest knows.
    queue: VecDeque<(u64, Option<Place>)>,
    /// The events for each place in the queue, as fanotify names them.
    masks: HashMap<Place, u64>,
    compares_all: bool,
    /// The highest number so far.
    pub last: u64,
}

impl Changes {
    pub fn add(&mut self, place: Place, mask: u64) {
        if let Some(known) = self.masks.get_mut(&place) {
            *known |= mask;
        } else if self.masks.len() < PLACES_MAX {
            self.masks.insert(place.clone(), mask);
            self.last += 1;
            self.queue.push_back((self.last, Some(place)));
        } else {
            self.compare_all();
        }
    }

    pub fn compare_all(&mut self) {
        if !std::mem::replace(&mut self.compares_all, true) {
            self.last += 1;
            self.queue.push_back((self.last, None));
        }
    }

    /// All changes up to this number have been taken.
    pub fn taken(&self) -> u64 {
        self.queue.front().map_or(self.last, |(number, _)| number - 1)
    }

    /// Takes the next changes, whose JSON has at most `room` bytes.
    pub fn take(&mut self, files: &Files, names: &Names, mut room: usize) -> Vec<Change> {
        let mut taken = Vec::new();
        while let Some((number, place)) = self.queue.pop_front() {
            let Some(place) = place else {
                if !taken.is_empty() {
                    // The comparison would find these changes again.
                    self.queue.push_front((number, None));
                    break;
                }
                self.compares_all = false;
                let places = names.nodes().values().flat_map(|node| node.places.iter().cloned());
                for place in places.chain([(ROOT_ID, c".".to_owned())]) {
                    self.queue.push_front((number, Some(place)));
                }
                continue;
            };
            let steps = steps(files, names, &place, self.masks.get(&place).copied().unwrap_or_default());
            let change = Some(steps).filter(|steps| !steps.is_empty()).and_then(|steps| {
                Some(Change { folder: names.path(place.0)?, name: place.1.to_bytes().to_vec(), steps })
            });
            let bytes = change.as_ref().map_or(0, |it| 4 * (it.folder.len() + it.name.len()) + 128);
            let Some(left) = room.checked_sub(bytes) else {
                self.queue.push_front((number, Some(place)));
                break;
            };
            let was_moved = self.masks.remove(&place).is_some_and(|mask| mask & libc::FAN_MOVED_FROM != 0);
            let is_folder = change.as_ref().is_some_and(|it| it.steps.contains(&Step::RemoveFolder));
            taken.extend(change);
            room = left;
            if was_moved && is_folder && names.at(&place).is_some() {
                // Init cannot reach what has changed below the folder until it has repeated the move.
                self.compare_all();
                break;
            }
        }
        taken
    }
}

/// What is there now. The library counts a reference.
pub fn look_up(files: &Files, (folder, name): &Place) -> io::Result<Entry> {
    let name = LookupName::try_new(*folder, name.to_bytes_with_nul()).or(Err(io::ErrorKind::InvalidInput))?;
    files.host.lookup(daemon(), *folder, name)
}

/// The same without a reference, so the node is valid only if the guest has it.
pub fn peek(files: &Files, place: &Place) -> Option<Entry> {
    look_up(files, place).inspect(|entry| files.host.forget(daemon(), entry.inode, 1)).ok()
}

/// The kernel merges events, so their order follows from what the guest has and what is there now.
fn steps(files: &Files, names: &Names, place: &Place, mask: u64) -> Vec<Step> {
    if place.1.as_bytes() == b"." {
        return vec![Step::Attributes];
    }
    let now = peek(files, place);
    let known = names.at(place).and_then(|id| Some((id, names.nodes().get(&id)?)));
    let is_same = known.zip(now.as_ref()).is_some_and(|((id, _), entry)| id == entry.inode);
    let mut steps = Vec::new();
    let is_gone = !is_same && (known.is_some() || mask & GONE != 0);
    if is_gone {
        let was_folder = known.map_or(mask & libc::FAN_ONDIR != 0, |(_, node)| is_folder(node.mode));
        steps.push(if was_folder { Step::RemoveFolder } else { Step::RemoveFile });
    }
    let Some(now) = now.map(|entry| entry.attr) else { return steps };
    let is_new = is_gone || mask & NEW != 0;
    steps.extend(is_new.then_some(Step::Create(now.mode)));
    // Writes through a mapping have no event before the file is closed.
    let differs = known.is_some_and(|(_, node)| node.stamp != stamp(&now));
    let has_attributes = mask & libc::FAN_ATTRIB != 0;
    if is_regular(now.mode) && (is_new || mask & libc::FAN_MODIFY != 0 || (differs && !has_attributes)) {
        steps.push(Step::Write(now.mode));
    } else if !is_new && (has_attributes || differs) {
        steps.push(Step::Attributes);
    }
    steps
}
