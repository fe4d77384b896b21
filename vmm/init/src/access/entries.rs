//! Describes files, and lists folders.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use blixard_copy::operation::{Answer, ENTRIES_MAX, Entry, Failure, FailureKind, Kind, Link};

use super::answers::{Answers, at, refused};
use crate::users::Names;

/// Most bytes of the names, and of the values, of a file's extended attributes that are reported.
const ATTRIBUTES_MAX: usize = 8 << 10;

/// Describes files with the names of their owners.
pub struct Describer(Names);

impl Describer {
    /// Reads the names of users and groups.
    pub fn new() -> Self {
        Self(Names::read(Path::new("/")))
    }

    /// Describes the file at an absolute path, without following a link at its end.
    pub fn entry(&self, path: &Path) -> io::Result<Box<Entry>> {
        let found = path.symlink_metadata()?;
        let link = found.is_symlink().then(|| {
            let target = path.canonicalize().or_else(|_| path.read_link()).unwrap_or_default();
            Link { target: target.to_string_lossy().into(), kind: path.metadata().ok().map(|to| kind(&to)) }
        });
        Ok(Box::new(Entry {
            path: path.to_string_lossy().into(),
            kind: kind(&found),
            bytes: found.len(),
            mode: found.mode() & 0o7777,
            user: self.0.user(found.uid()),
            group: self.0.group(found.gid()),
            modified_ms: found.mtime().saturating_mul(1000).saturating_add(found.mtime_nsec() / 1_000_000),
            link,
            attributes: attributes(path),
        }))
    }
}

fn kind(found: &Metadata) -> Kind {
    match found.file_type() {
        kind if kind.is_file() => Kind::File,
        kind if kind.is_dir() => Kind::Folder,
        kind if kind.is_symlink() => Kind::Link,
        _ => Kind::Other,
    }
}

/// The names of a file's extended attributes that begin with `prefix`.
pub fn attribute_names(path: &Path, prefix: &str) -> Vec<String> {
    let mut list = [0_u8; ATTRIBUTES_MAX];
    let length = rustix::fs::listxattr(path, list.as_mut_slice()).unwrap_or(0);
    let names = list.get(..length).unwrap_or_default().split(|byte| *byte == 0);
    let texts = names.filter_map(|name| str::from_utf8(name).ok());
    texts.filter(|name| !name.is_empty() && name.starts_with(prefix)).map(str::to_owned).collect()
}

fn attributes(path: &Path) -> BTreeMap<String, String> {
    let mut room = ATTRIBUTES_MAX;
    let read = |name: String| {
        let mut value = vec![0_u8; room.max(1)];
        let length = rustix::fs::getxattr(path, &name, value.as_mut_slice()).ok()?;
        room = room.saturating_sub(length);
        Some((name, str::from_utf8(value.get(..length)?).ok()?.to_owned()))
    };
    attribute_names(path, "user.").into_iter().filter_map(read).collect()
}

/// Answers with the entries below a folder. Links below it are not followed.
pub fn list(top: &Path, depth: u32, answers: &mut Answers) -> Result<(), Failure> {
    let describer = Describer::new();
    let mut room = ENTRIES_MAX;
    let mut names_in = |folder: &Path| -> Result<io::Result<Vec<OsString>>, Failure> {
        let names = names(folder, room + 1);
        room = room.checked_sub(names.as_ref().map_or(0, Vec::len)).ok_or_else(|| {
            refused(FailureKind::Limit, "list", top, &format!("it has more than {ENTRIES_MAX} entries"))
        })?;
        Ok(names)
    };
    // Each open folder has the names that are still to come.
    let mut open = vec![(top.to_owned(), names_in(top)?.map_err(at("list", top))?, 1)];
    while let Some((folder, names, level)) = open.last_mut() {
        let Some(name) = names.pop() else {
            open.pop();
            continue;
        };
        let (path, level) = (folder.join(name), *level);
        let entry = match describer.entry(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entry => entry.map_err(at("list", &path))?,
        };
        let descends = entry.kind == Kind::Folder && level < depth;
        answers.add(&Answer::Entry(entry))?;
        // One folder that the user cannot read must not hide all others.
        if descends && let Ok(names) = names_in(&path)? {
            open.push((path, names, level + 1));
        }
    }
    Ok(())
}

/// Up to `most` names in a folder, in descending order.
fn names(folder: &Path, most: usize) -> io::Result<Vec<OsString>> {
    let names = fs::read_dir(folder)?.take(most).map(|entry| Ok(entry?.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort_unstable();
    names.reverse();
    Ok(names)
}
