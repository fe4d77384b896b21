//! The client's side of a delivery.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::listing::{self, Access, Item, Listing};
use super::{CONFLICT, WANTED};
use crate::entry::{Entry, Kind, Time};
use crate::error::CopyError;
use crate::pack::{Source, pack_selected, unwritten};
use crate::write;

/// A file that is given as bytes, like a config of Docker.
const INLINE: Access = Access { mode: 0o444, uid: 0, gid: 0 };

/// A folder or file of the client.
#[derive(Debug)]
pub struct Original {
    content: Content,
    listing: Listing,
}

#[derive(Debug)]
enum Content {
    At(PathBuf),
    Bytes(Vec<u8>),
}

impl Original {
    /// Lists what is at a path.
    ///
    /// # Errors
    /// The first file that cannot be read.
    pub fn at(path: &Path) -> Result<Self, CopyError> {
        Ok(Self { listing: listing::scan(path)?, content: Content::At(path.into()) })
    }

    /// A file with this content, which all users can read.
    pub fn of_bytes(bytes: Vec<u8>) -> Self {
        Self {
            listing: [(PathBuf::new(), Item::of_bytes(&bytes, INLINE))].into(),
            content: Content::Bytes(bytes),
        }
    }

    /// Identifies names, contents, owners and modes.
    pub fn digest(&self) -> String {
        let mut bytes = Vec::new();
        let _in_memory = listing::write(&self.listing, &mut bytes);
        format!("{:032x}", u128::from_be_bytes(listing::fingerprint("listing", &bytes)))
    }

    /// The number of files, which is the length of the longest answer.
    pub fn count(&self) -> usize {
        self.listing.len()
    }

    fn marked<'a>(&'a self, answer: &'a [u8], mark: u8) -> impl Iterator<Item = &'a Path> {
        self.listing.keys().zip(answer).filter(move |(_, it)| **it == mark).map(|(path, _)| path.as_path())
    }

    /// Whether the guest's answer asks for any file.
    pub fn is_wanted(&self, answer: &[u8]) -> bool {
        self.marked(answer, WANTED).next().is_some()
    }

    /// The relative paths of the files that the guest has changed too.
    pub fn conflicts<'a>(&'a self, answer: &'a [u8]) -> Vec<&'a Path> {
        self.marked(answer, CONFLICT).collect()
    }

    /// Writes the listing, and the files that an earlier answer asks for.
    ///
    /// # Errors
    /// A file cannot be read, or `out` cannot be written.
    pub fn send(&self, answer: &[u8], mut out: impl Write) -> Result<(), CopyError> {
        listing::write(&self.listing, &mut out).map_err(unwritten)?;
        let wanted: BTreeSet<&Path> = self.marked(answer, WANTED).collect();
        if wanted.is_empty() { Ok(()) } else { self.pack(&|path| wanted.contains(path), out) }
    }

    /// Writes the files whose relative paths are selected as a tar stream.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn pack(&self, selects: &dyn Fn(&Path) -> bool, out: impl Write) -> Result<(), CopyError> {
        match &self.content {
            Content::At(path) => pack_selected(&Source::new(path, true), selects, out),
            Content::Bytes(bytes) => pack_bytes(bytes, out).map_err(unwritten),
        }
    }
}

fn pack_bytes(bytes: &[u8], mut out: impl Write) -> io::Result<()> {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let entry = Entry {
        path: b"file".into(),
        kind: Kind::File,
        mode: INLINE.mode,
        owner: (INLINE.uid, INLINE.gid),
        time: Time { seconds: now.cast_signed(), nanoseconds: 0 },
        size: u64::try_from(bytes.len()).unwrap_or(u64::MAX),
        parts: None,
        attributes: vec![],
    };
    write::head(&mut out, &entry)?;
    out.write_all(bytes)?;
    write::padding(&mut out, entry.size)?;
    write::end(&mut out)
}
