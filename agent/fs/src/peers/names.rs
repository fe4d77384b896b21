//! The files that the guest has in its cache, and the names by which it knows them. Pure.

use std::collections::HashMap;
use std::ffi::{CStr, CString};

use serde::{Deserialize, Serialize};
use virtiofsd::fuse::{Attr, ROOT_ID};

/// The JSON of a longer path might not fit into init's buffer.
const PATH_MAX: usize = 3500;

/// The node of a folder, and a name in it.
pub type Place = (u64, CString);
/// Differs after each change of a file: its size and the time of the change.
pub type Stamp = (u64, u64, u32);

pub fn stamp(attributes: &Attr) -> Stamp {
    (attributes.size, attributes.ctime, attributes.ctimensec)
}

pub fn is_folder(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFDIR
}

pub fn is_regular(mode: u32) -> bool {
    mode & libc::S_IFMT == libc::S_IFREG
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Node {
    pub places: Vec<Place>,
    pub mode: u32,
    /// From the attributes that the guest has got last.
    pub stamp: Stamp,
    references: u64,
    /// So many of them are unknown to the library.
    lent: u64,
    /// The library has one more, which the guest has given back.
    is_kept: bool,
    children: u64,
}

#[derive(Debug, Default)]
pub struct Names {
    nodes: HashMap<u64, Node>,
    by_place: HashMap<Place, u64>,
    unused: Vec<u64>,
}

impl Names {
    pub fn of(nodes: HashMap<u64, Node>) -> Self {
        let places = nodes.iter().flat_map(|(id, node)| node.places.iter().map(|place| (place.clone(), *id)));
        Self { by_place: places.collect(), unused: nodes.keys().copied().collect(), nodes }
    }

    pub fn nodes(&self) -> &HashMap<u64, Node> {
        &self.nodes
    }

    pub fn at(&self, place: &Place) -> Option<u64> {
        self.by_place.get(place).copied()
    }

    pub fn place_of(&self, node: u64) -> Option<&Place> {
        self.nodes.get(&node)?.places.last()
    }

    /// Counts a reference of the guest. Returns whether it is the first.
    pub fn add(&mut self, folder: u64, name: &CStr, id: u64, attributes: &Attr) -> bool {
        let node = self.nodes.entry(id).or_default();
        (node.mode, node.stamp, node.references) = (attributes.mode, stamp(attributes), node.references + 1);
        let is_first = node.references == 1;
        if !node.places.iter().any(|known| known.0 == folder && known.1.as_c_str() == name) {
            self.name((folder, name.to_owned()), id);
        }
        is_first
    }

    pub fn show(&mut self, node: u64, attributes: &Attr) {
        self.nodes.entry(node).and_modify(|node| node.stamp = stamp(attributes));
    }

    /// After its own write, the guest asks for the attributes before it reads.
    pub fn written(&mut self, node: u64) {
        self.nodes.entry(node).and_modify(|node| node.stamp = Stamp::default());
    }

    /// Whether the guest trusts other attributes than these.
    pub fn is_outdated(&self, node: u64, now: &Attr) -> bool {
        self.nodes.get(&node).is_some_and(|node| ![Stamp::default(), stamp(now)].contains(&node.stamp))
    }

    pub fn name(&mut self, place: Place, id: u64) {
        self.unname(&place);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let only_other = node.places.first().filter(|_| is_folder(node.mode)).cloned();
        node.places.push(place.clone());
        self.nodes.entry(place.0).and_modify(|folder| folder.children += 1);
        self.by_place.insert(place, id);
        only_other.iter().for_each(|old| _ = self.unname(old));
    }

    pub fn unname(&mut self, place: &Place) -> Option<u64> {
        let id = self.by_place.remove(place)?;
        if let Some(folder) = self.nodes.get_mut(&place.0) {
            folder.children = folder.children.saturating_sub(1);
            self.unused.extend((folder.references == 0).then_some(place.0));
        }
        self.nodes.get_mut(&id)?.places.retain(|known| known != place);
        Some(id)
    }

    /// Counts a reference to a file that the library cannot look up any more.
    pub fn lend(&mut self, node: u64) {
        if let Some(node) = self.nodes.get_mut(&node) {
            (node.references, node.lent) = (node.references + 1, node.lent + 1);
        }
    }

    /// Returns how many references the library may drop. The last one stays until [`Self::take_unused`].
    pub fn forget(&mut self, id: u64, count: u64) -> u64 {
        let Some(node) = self.nodes.get_mut(&id) else { return count };
        let lent = node.lent.min(count);
        (node.references, node.lent) = (node.references.saturating_sub(count), node.lent - lent);
        if node.references > 0 {
            return count - lent;
        }
        self.unused.push(id);
        (count - lent).saturating_sub((!std::mem::replace(&mut node.is_kept, true)).into())
    }

    /// Removes a node that the guest has forgotten. A folder stays while the guest knows a file in it,
    /// because a watcher in the guest keeps only that file.
    pub fn take_unused(&mut self) -> Option<u64> {
        while let Some(id) = self.unused.pop() {
            let Some(node) = self.nodes.get(&id).filter(|it| it.references == 0 && it.children == 0) else {
                continue;
            };
            node.places.clone().iter().for_each(|place| _ = self.unname(place));
            self.nodes.remove(&id);
            return Some(id);
        }
        None
    }

    /// The path from the top by which the guest reaches a folder.
    pub fn path(&self, mut folder: u64) -> Option<Vec<u8>> {
        let mut path = b".".to_vec();
        while folder != ROOT_ID {
            let (parent, name) = self.place_of(folder).filter(|_| path.len() < PATH_MAX)?;
            (folder, path) = (*parent, [name.to_bytes(), b"/", &path].concat());
        }
        (path.len() < PATH_MAX).then_some(path)
    }
}
