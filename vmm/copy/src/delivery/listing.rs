//! Lists files with a fingerprint of each, so that client and guest can tell which ones have changed.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, BufRead, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::error::CopyError;
use crate::pack::is_virtual;

/// Larger files are compared by size and time, because reading gigabytes would delay each command.
const READ_BYTES_MAX: u64 = 1 << 20;
/// Longest encoded entry: a path and four numbers.
const ENTRY_BYTES_MAX: u64 = 8 << 10;
/// The fingerprint of all folders.
const FOLDER: [u8; 16] = [0; 16];

/// Mode and owner of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl Access {
    pub fn of(found: &Metadata) -> Self {
        Self { mode: found.mode() & 0o7777, uid: found.uid(), gid: found.gid() }
    }
}

/// The state of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Item {
    pub content: [u8; 16],
    pub access: Access,
}

impl Item {
    pub fn of(path: &Path, found: &Metadata) -> io::Result<Self> {
        let access = Access::of(found);
        let content = if found.is_dir() {
            FOLDER
        } else if found.is_symlink() {
            fingerprint("link", std::fs::read_link(path)?.as_os_str().as_bytes())
        } else if !found.is_file() {
            fingerprint("node", &found.rdev().to_le_bytes())
        } else if found.len() > READ_BYTES_MAX {
            // A file that cannot be read must be noticed before a VM is created.
            File::open(path)?;
            fingerprint("large", &[found.len().to_le_bytes(), found.mtime().to_le_bytes()].concat())
        } else {
            return Ok(Self::of_bytes(&std::fs::read(path)?, access));
        };
        Ok(Self { content, access })
    }

    pub fn of_bytes(bytes: &[u8], access: Access) -> Self {
        Self { content: fingerprint("file", bytes), access }
    }

    pub fn is_folder(&self) -> bool {
        self.content == FOLDER
    }
}

pub fn fingerprint(kind: &str, bytes: &[u8]) -> [u8; 16] {
    let hash: [u8; 32] = Sha256::new().chain_update(kind).chain_update(bytes).finalize().into();
    hash.first_chunk().copied().unwrap_or_default()
}

/// Files by their relative paths. The top has the empty path, and a folder comes before its files.
pub type Listing = BTreeMap<PathBuf, Item>;

/// Joins paths. Unlike [`Path::join`] it adds no slash for an empty one, because `top` may be a file.
pub fn below(top: &Path, path: &Path) -> PathBuf {
    if path.is_empty() { top.into() } else { top.join(path) }
}

/// Whether a relative path has only names.
pub fn is_plain(path: &Path) -> bool {
    path.components().all(|name| matches!(name, Component::Normal(_)))
}

/// Lists a file, or a folder without its sockets, pipes and devices. `top` itself may be a link.
pub fn scan(top: &Path) -> Result<Listing, CopyError> {
    let first = top.metadata().map_err(CopyError::at("read", top))?;
    if first.file_type().is_socket() {
        return Err(CopyError::refused("copy", top.as_os_str().as_bytes(), "it is a socket"));
    }
    let item = Item::of(top, &first).map_err(CopyError::at("read", top))?;
    let mut listing = Listing::from([(PathBuf::new(), item)]);
    let mut folders = Vec::from_iter(first.is_dir().then(PathBuf::new));
    while let Some(folder) = folders.pop() {
        let whole = below(top, &folder);
        for entry in std::fs::read_dir(&whole).map_err(CopyError::at("list", &whole))? {
            let entry = entry.map_err(CopyError::at("list", &whole))?;
            let (path, name) = (entry.path(), folder.join(entry.file_name()));
            let (item, found) = match entry.metadata().and_then(|found| Ok((Item::of(&path, &found)?, found)))
            {
                // It was deleted meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                other => other.map_err(CopyError::at("read", &path))?,
            };
            if found.is_dir() && (found.dev() == first.dev() || !is_virtual(&path)) {
                folders.push(name.clone());
            }
            if found.is_dir() || found.is_file() || found.is_symlink() {
                listing.insert(name, item);
            }
        }
    }
    Ok(listing)
}

/// Writes `FINGERPRINT MODE UID GID PATH` and a NUL for each file, and one more NUL at the end.
pub fn write(listing: &Listing, out: impl Write) -> io::Result<()> {
    let mut out = io::BufWriter::new(out);
    for (path, Item { content, access: Access { mode, uid, gid } }) in listing {
        write!(out, "{:x} {mode} {uid} {gid} ", u128::from_be_bytes(*content))?;
        out.write_all(path.as_os_str().as_bytes())?;
        out.write_all(b"\0")?;
    }
    out.write_all(b"\0")?;
    out.flush()
}

/// Reads what [`write()`] has written, and nothing after it.
pub fn read(input: &mut impl BufRead) -> io::Result<Listing> {
    let (mut listing, mut entry) = (Listing::new(), Vec::new());
    loop {
        entry.clear();
        input.by_ref().take(ENTRY_BYTES_MAX).read_until(0, &mut entry)?;
        if entry == b"\0" {
            return Ok(listing);
        }
        let (path, item) = decode(&entry).ok_or(ErrorKind::InvalidData)?;
        listing.insert(path, item);
    }
}

fn decode(entry: &[u8]) -> Option<(PathBuf, Item)> {
    let mut fields = entry.strip_suffix(b"\0")?.splitn(5, |byte| *byte == b' ');
    let content = u128::from_str_radix(str::from_utf8(fields.next()?).ok()?, 16).ok()?.to_be_bytes();
    let mut number = || str::from_utf8(fields.next()?).ok()?.parse::<u32>().ok();
    let access = Access { mode: number()?, uid: number()?, gid: number()? };
    let path = PathBuf::from(OsStr::from_bytes(fields.next()?));
    is_plain(&path).then_some((path, Item { content, access }))
}
