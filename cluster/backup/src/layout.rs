//! The files of a backup, and how they are read back. `README.md` shows them.

use std::ops::Range;

use rustic_core::TreeId;
use rustic_core::repofile::{Node, SnapshotFile, Tree};

use crate::Error;
use crate::session::{Indexed, Session};

/// A disk is stored in segments of this size. A segment is read again as a whole if any part has changed.
pub const SEGMENT_BYTES: u64 = 4 << 20;
/// The size of a blob. Disks do not shift their content, so a fixed size finds the duplicates.
pub const CHUNK_BYTES: u32 = 1 << 20;
/// How many segments share a folder.
pub const GROUP: u64 = 256;

/// The tag of all snapshots with this layout.
pub const TAG: &str = "blixard-1";
pub const DESCRIPTION: &str = "description.json";
pub const DISKS: &str = "disks";
/// The file with the number of stored segments. It tells a lost segment from one that contains only zeros.
pub const COUNT: &str = "segments";
/// The file with the size of the disk in bytes.
pub const SIZE: &str = "size";

/// The numbers have a fixed width, because restic needs the names in order.
pub fn group_name(number: u64) -> String {
    format!("{number:08}")
}

pub fn segment_name(number: u64) -> String {
    format!("{number:010}")
}

/// The bytes of some segments in a disk of this size.
pub fn extent(segments: Range<u64>, disk_bytes: u64) -> Range<u64> {
    let offset = |number: u64| number.saturating_mul(SEGMENT_BYTES).min(disk_bytes);
    offset(segments.start)..offset(segments.end)
}

pub struct StoredDisk {
    pub bytes: u64,
    pub count: u64,
    pub groups: Vec<Group>,
}

pub struct Group {
    pub segments: Range<u64>,
    pub tree: TreeId,
}

/// Reads the files of one backup.
pub struct Reader<'a> {
    session: &'a Session,
    engine: &'a Indexed,
    root: Tree,
}

impl<'a> Reader<'a> {
    pub fn new(session: &'a Session, engine: &'a Indexed, snapshot: &SnapshotFile) -> Result<Self, Error> {
        let root = session.step("read the list of files", engine.get_tree(&snapshot.tree))?;
        Ok(Self { session, engine, root })
    }

    fn tree(&self, id: &TreeId) -> Result<Tree, Error> {
        self.session.step("read the list of files", self.engine.get_tree(id))
    }

    fn folder(&self, node: &Node) -> Result<Tree, Error> {
        self.tree(&node.subtree.ok_or_else(|| unexpected(node))?)
    }

    pub fn content(&self, file: &Node) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        self.session.step(&format!("read {}", file.name), self.engine.dump(file, &mut content))?;
        Ok(content)
    }

    pub fn description(&self) -> Result<&Node, Error> {
        child(&self.root, DESCRIPTION)
    }

    fn disk_nodes(&self) -> Result<Vec<Node>, Error> {
        let disks = self.root.nodes.iter().find(|node| node.name == DISKS);
        disks.map_or_else(|| Ok(Vec::new()), |disks| Ok(self.folder(disks)?.nodes))
    }

    pub fn disk_names(&self) -> Result<Vec<String>, Error> {
        Ok(self.disk_nodes()?.into_iter().map(|node| node.name).collect())
    }

    pub fn disk(&self, name: &str) -> Result<StoredDisk, Error> {
        let node = self.disk_nodes()?.into_iter().find(|node| node.name == name);
        let folder = self.folder(&node.ok_or_else(|| Error::NoDisk(name.to_owned()))?)?;
        let number = |name| {
            let node = child(&folder, name)?;
            String::from_utf8_lossy(&self.content(node)?).trim().parse().map_err(|_| unexpected(node))
        };
        let group = |node: &Node| {
            let first = node.name.parse::<u64>().ok().and_then(|group| group.checked_mul(GROUP));
            let (first, tree) = first.zip(node.subtree).ok_or_else(|| unexpected(node))?;
            Ok(Group { segments: first..first.saturating_add(GROUP), tree })
        };
        let groups = folder.nodes.iter().filter(|node| node.is_dir()).map(group).collect::<Result<_, _>>()?;
        Ok(StoredDisk { bytes: number(SIZE)?, count: number(COUNT)?, groups })
    }

    /// The segments of a group, by number.
    pub fn segments(&self, group: &Group) -> Result<Vec<(u64, Node)>, Error> {
        let numbered = |node: Node| match node.name.parse() {
            Ok(number) if group.segments.contains(&number) => Ok((number, node)),
            _ => Err(unexpected(&node)),
        };
        self.tree(&group.tree)?.nodes.into_iter().map(numbered).collect()
    }

    /// Finds the blobs of a segment in the index.
    pub fn locate(&self, segment: &Node, extent: Range<u64>) -> Located {
        let (mut found, mut at) = (Located::default(), extent.start);
        for id in segment.content.iter().flatten() {
            let start = at;
            let Ok(entry) = self.engine.get_index_entry(id) else {
                at = start.saturating_add(CHUNK_BYTES.into()).min(extent.end).max(start);
                found.lost.push(start..at);
                continue;
            };
            at = start.saturating_add(entry.data_length().into());
            let offset = u64::from(entry.location.offset);
            found.pieces.push(Piece {
                pack: entry.pack.into_inner(),
                in_pack: offset..offset + u64::from(entry.location.length),
                blob: id.into_inner(),
                uncompressed_bytes: entry.location.uncompressed_length,
                in_disk: start..at,
            });
        }
        // If they do not fill the segment, the place of each one is in doubt.
        if at == extent.end { found } else { Located { pieces: Vec::new(), lost: vec![extent] } }
    }
}

#[derive(Default)]
pub struct Located {
    pub pieces: Vec<Piece>,
    /// The bytes of the disk for which the index has no blob.
    pub lost: Vec<Range<u64>>,
}

/// A blob, and its place in a disk.
pub struct Piece {
    pub pack: rustic_core::Id,
    pub in_pack: Range<u64>,
    pub blob: rustic_core::Id,
    pub uncompressed_bytes: Option<std::num::NonZeroU32>,
    pub in_disk: Range<u64>,
}

impl StoredDisk {
    pub fn check_count(&self, name: &str, found: u64) -> Result<(), Error> {
        if found == self.count {
            return Ok(());
        }
        Err(Error::Damaged(format!("the disk {name:?} has {found} of its {} segments", self.count)))
    }
}

fn child<'a>(tree: &'a Tree, name: &str) -> Result<&'a Node, Error> {
    let found = tree.nodes.iter().find(|node| node.name == name);
    found.ok_or_else(|| Error::Damaged(format!("a backup lacks the file {name}")))
}

fn unexpected(node: &Node) -> Error {
    Error::Damaged(format!("a backup has the unexpected file {:?}", node.name))
}
