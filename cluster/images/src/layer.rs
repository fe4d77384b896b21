//! Applies an archive to a tree: a plain root file system, or a layer of an OCI image with its whiteouts
//! (OCI image specification, layer.md, "Whiteouts").

use std::collections::BTreeMap;

use crate::spool::{Region, Spool, SpoolError};
use crate::tar::{Archive, Entry, EntryKind, Meta, TarError, shown};
use crate::tree::{Kind, Tree, TreeError};

/// Prefix of whiteouts. The rest of the name is removed from the layers below.
const WHITEOUT: &[u8] = b".wh.";
/// A file with this name removes everything that the layers below have in its directory.
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Prefix of internal files of the union file system that whiteouts come from.
const BOOKKEEPING: &[u8] = b".wh..wh.";
/// Prefixes of the attributes that Linux file systems can store, besides access control lists. Attributes of
/// other systems are dropped.
const XATTR_PREFIXES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
/// Access control lists.
const XATTR_LISTS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];
/// Prefixes of the attributes that control overlayfs. It is mounted over every image, where they would
/// redirect or hide files.
const XATTR_OVERLAY: [&[u8]; 2] = [b"trusted.overlay.", b"user.overlay."];

/// Why an archive cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The archive cannot be read.
    #[error(transparent)]
    Tar(#[from] TarError),
    /// An entry cannot be placed.
    #[error(transparent)]
    Tree(#[from] TreeError),
    /// A sparse file cannot be stored.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// What follows `.wh.` is no name of a file. As a path it would be the directory of the whiteout or the
    /// one above. Container runtimes refuse such layers too.
    #[error("entry \"{entry}\" is a whiteout that names no file")]
    Whiteout {
        /// Which entry.
        entry: String,
    },
}

/// Applies a plain archive.
///
/// # Errors
/// The archive or one of its entries is refused.
pub fn apply_archive(tree: &mut Tree, spool: &mut Spool, archive: Region) -> Result<(), LayerError> {
    let mut archive = Archive::new(archive);
    while let Some(entry) = archive.next(spool)? {
        place(tree, spool, entry)?;
    }
    Ok(())
}

/// Applies a layer whose digest was checked, or that has none. Whiteouts are applied first, wherever they are
/// in the archive, because they only concern the layers below.
///
/// # Errors
/// The archive or one of its entries is refused.
pub fn apply_layer(tree: &mut Tree, spool: &mut Spool, archive: Region) -> Result<(), LayerError> {
    tree.begin_layer();
    let mut whiteouts = Archive::verified(archive);
    while let Some(entry) = whiteouts.next(spool)? {
        let (directory, name) = split_last(&entry.path);
        if name == OPAQUE {
            tree.clear(directory)?;
        } else if let Some(hidden) = name.strip_prefix(WHITEOUT)
            && !name.starts_with(BOOKKEEPING)
        {
            if matches!(hidden, b"" | b"." | b"..") {
                return Err(LayerError::Whiteout { entry: shown(&entry.path) });
            }
            tree.remove(&[directory, b"/", hidden].concat())?;
        }
    }
    let mut entries = Archive::verified(archive);
    while let Some(entry) = entries.next(spool)? {
        let is_marked = entry.path.split(|byte| *byte == b'/').any(|name| name.starts_with(WHITEOUT));
        if !is_marked {
            place(tree, spool, entry)?;
        }
    }
    Ok(())
}

/// Splits a path into directory and name. The directory of a bare name is `.`.
fn split_last(path: &[u8]) -> (&[u8], &[u8]) {
    let path = path.trim_suffix(b"/");
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => {
            let (directory, name) = path.split_at(slash);
            (if directory.is_empty() { b"/" } else { directory }, name.trim_prefix(b"/"))
        }
        None => (b".", path),
    }
}

fn place(tree: &mut Tree, spool: &mut Spool, entry: Entry) -> Result<(), LayerError> {
    let Entry { path, target, kind, meta } = entry;
    let meta = Meta { xattrs: kept(meta.xattrs), ..meta };
    let kind = match kind {
        EntryKind::HardLink => return Ok(tree.link(&path, &target)?),
        EntryKind::File(contents) => Kind::File(contents),
        EntryKind::Sparse(length, parts) => Kind::File(spool.with_holes(length, &parts)?),
        EntryKind::Symlink => Kind::Symlink(target),
        EntryKind::Character(major, minor) => Kind::Character(major, minor),
        EntryKind::Block(major, minor) => Kind::Block(major, minor),
        EntryKind::Directory => Kind::Directory(BTreeMap::new()),
        EntryKind::Fifo => Kind::Fifo,
    };
    Ok(tree.put(&path, meta, kind)?)
}

/// Removes the attributes that an image cannot have.
pub fn kept(mut xattrs: BTreeMap<Vec<u8>, Vec<u8>>) -> BTreeMap<Vec<u8>, Vec<u8>> {
    xattrs.retain(|name, _| {
        let named = |prefix: &&[u8]| name.starts_with(prefix) && name.len() > prefix.len();
        let known = XATTR_PREFIXES.iter().any(named) || XATTR_LISTS.contains(&name.as_slice());
        known && !XATTR_OVERLAY.iter().any(|prefix| name.starts_with(prefix))
    });
    xattrs
}
