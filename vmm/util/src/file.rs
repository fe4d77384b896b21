//! Replaces a small file as a whole, so that readers see either the old or the new content.
//!
//! The content is first written to the same name with the extension `new`. With a random name, as `tempfile`
//! chooses it, each crash would leave one more file behind. So a path may have only one writer at a time.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces the file, and returns when a power loss cannot undo that. The umask applies to `mode`.
///
/// # Errors
/// An I/O error. The file is then unchanged, unless only the flush of its folder failed.
pub fn replace(path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    write_and_rename(path, mode, |file| file.write_all(content).and_then(|()| file.sync_all()))?;
    sync_folder_of(path)
}

/// Like [`replace`], but waits for no disk. After a power loss the file may be old, empty or missing.
///
/// # Errors
/// An I/O error. The file is then unchanged.
pub fn put(path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    write_and_rename(path, mode, |file| file.write_all(content))
}

/// Flushes the folder that contains `path`, so that the names in it survive a power loss.
///
/// # Errors
/// An I/O error.
pub fn sync_folder_of(path: &Path) -> io::Result<()> {
    std::path::absolute(path)?.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

fn write_and_rename(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let beside = path.with_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(mode).open(&beside)?;
    let replaced = write(&mut file).and_then(|()| fs::rename(&beside, path));
    if replaced.is_err() {
        // It would keep room on a full disk.
        fs::remove_file(&beside).ok();
    }
    replaced
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn neither_a_crash_nor_a_failure_leaves_a_file_for_long() {
        let folder = tempfile::tempdir().unwrap();
        let (path, count) = (folder.path().join("a.json"), || fs::read_dir(folder.path()).unwrap().count());
        put(&path, 0o600, b"first").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(path.with_extension("new"), "what a crash has left").unwrap();
        replace(&path, 0o600, b"second").unwrap();
        assert_eq!((fs::read_to_string(&path).unwrap(), count()), ("second".into(), 1));

        let obstacle = folder.path().join("folder");
        fs::create_dir(&obstacle).unwrap();
        assert!(replace(&obstacle, 0o600, b"third").is_err());
        assert_eq!(count(), 2);
    }
}
