//! Lists a folder of this host. A NAS or a desktop adds its own files and folders anywhere, which may have
//! any name and may be unreadable. So only entries with the names of a repository's files are looked at.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustic_core::Id;

/// A file of a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listed {
    pub id: Id,
    pub bytes: u64,
    /// When its content and its status last changed, in seconds and nanoseconds of the target's clock.
    pub times: [(i64, i64); 2],
}

/// Whether this is the name of a folder with packs.
fn is_group(name: &str) -> bool {
    name.len() == 2 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The id of the file with this relative path, if restic would put it there.
pub fn id_at(path: &str, is_grouped: bool) -> Option<Id> {
    let name = match path.split_once('/') {
        Some((group, name)) if is_grouped && is_group(group) && name.starts_with(group) => name,
        None if !is_grouped => path,
        _ => return None,
    };
    name.parse::<Id>().ok().filter(|id| id.to_hex().as_str() == name)
}

fn names(folder: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        other => {
            other?.filter_map(|entry| entry.map(|it| it.file_name().into_string().ok()).transpose()).collect()
        }
    }
}

/// The relative paths of the entries that may be files of a repository.
fn paths(folder: &Path, is_grouped: bool) -> io::Result<Vec<String>> {
    let own = names(folder)?;
    if !is_grouped {
        return Ok(own);
    }
    let mut found = Vec::new();
    for group in own.into_iter().filter(|name| is_group(name)) {
        found.extend(names(&folder.join(&group))?.into_iter().map(|name| format!("{group}/{name}")));
    }
    Ok(found)
}

/// `object_store` leaves out a file whose status cannot be read. A prune would then delete needed data.
pub fn files(folder: &Path, is_grouped: bool) -> io::Result<Vec<Listed>> {
    let mut found = Vec::new();
    for path in paths(folder, is_grouped)? {
        let Some(id) = id_at(&path, is_grouped) else { continue };
        let path = folder.join(path);
        match fs::metadata(&path) {
            Ok(status) if status.is_dir() => {}
            Ok(status) => {
                let times = [(status.mtime(), status.mtime_nsec()), (status.ctime(), status.ctime_nsec())];
                found.push(Listed { id, bytes: status.len(), times });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// The names of the folders. An entry whose status cannot be read counts, so that its use reports why.
pub fn folders(folder: &Path) -> io::Result<Vec<String>> {
    let mut found = names(folder)?;
    found.retain(|name| fs::metadata(folder.join(name)).ok().is_none_or(|status| status.is_dir()));
    Ok(found)
}

/// The packs that killed processes were writing. `object_store` ends such names with `#1`.
pub fn partial_packs(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let is_partial = |path: &String| {
        path.split_once('#').is_some_and(|(pack, n)| id_at(pack, true).is_some() && n.parse::<u32>().is_ok())
    };
    Ok(paths(folder, true)?.into_iter().filter(is_partial).map(|path| folder.join(path)).collect())
}
