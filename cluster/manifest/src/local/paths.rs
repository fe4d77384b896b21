//! Normalises paths without reading the file system.

use std::path::{Component, Path, PathBuf};

/// A path without `.`, and with `..` only at its beginning. As in Docker, links are not followed.
pub fn clean(path: &Path) -> PathBuf {
    let mut result = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir if result.file_name().is_some() || result.has_root() => {
                result.pop();
            }
            _ => result.push(part),
        }
    }
    result
}
