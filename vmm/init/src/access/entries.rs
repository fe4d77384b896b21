//! Describes files, and lists folders.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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

/// Answers with the entries below a folder. Links below it are not followed. A failure precedes all entries,
/// so a client can pass them on as they come.
pub fn list(top: &Path, depth: u32, answers: &mut Answers) -> Result<(), Failure> {
    let mut waiting = children(top, 1, ENTRIES_MAX + 1).map_err(at("list", top))?;
    let mut paths = vec![];
    while let Some(Child { path, is_folder, level }) = waiting.pop() {
        let Some(room) = ENTRIES_MAX.checked_sub(paths.len() + waiting.len() + 1) else {
            let why = format!("it has more than {ENTRIES_MAX} entries");
            return Err(refused(FailureKind::Limit, "list", top, &why));
        };
        if is_folder && level < depth {
            // One folder that the user cannot read must not hide all others.
            waiting.extend(children(&path, level + 1, room + 1).unwrap_or_default());
        }
        paths.push(path);
    }
    let describer = Describer::new();
    // The workload may have removed some meanwhile.
    let mut entries = paths.iter().filter_map(|path| describer.entry(path).ok());
    entries.try_for_each(|entry| answers.add(&Answer::Entry(entry)))
}

struct Child {
    path: PathBuf,
    is_folder: bool,
    level: u32,
}

/// Up to `most` entries of a folder, in descending order of their names.
fn children(folder: &Path, level: u32, most: usize) -> io::Result<Vec<Child>> {
    // With the dot, the user also needs the permission to describe the entries.
    let all = fs::read_dir(folder.join("."))?.take(most).map(|entry| {
        let entry = entry?;
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        Ok(Child { path: folder.join(entry.file_name()), is_folder, level })
    });
    let mut all = all.collect::<io::Result<Vec<_>>>()?;
    all.sort_unstable_by(|one, other| other.path.as_os_str().cmp(one.path.as_os_str()));
    Ok(all)
}
