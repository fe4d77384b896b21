//! Small files that have either their old or their new content, even after a power loss.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use blixard_agent_api::reserve;
use blixard_util::file;
pub use blixard_util::file::sync_folder_of;

/// Creates a folder that only root can enter, and its parents. An existing folder stays unchanged.
///
/// # Errors
/// An I/O error.
pub fn folder(path: &Path) -> io::Result<()> {
    reserve::write(path, || folder_for_data(path))
}

/// Like [`folder`], but without the reserve. Data needs more room than its folder, and each further attempt
/// would cost a part of the reserve.
///
/// # Errors
/// An I/O error.
pub fn folder_for_data(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Replaces the content of the file at `path`: writes beside it, flushes, renames, flushes the folder.
///
/// # Errors
/// An I/O error. The file is then unchanged, unless only the last flush failed.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    reserve::write(path.parent().unwrap_or(path), || file::replace(path, 0o600, content))
}

/// Replaces the content of the file at `path`. The file has either the old or the new content, but a power
/// loss may lose it.
///
/// # Errors
/// An I/O error; the file is then unchanged.
pub fn put(path: &Path, content: &[u8]) -> io::Result<()> {
    reserve::write(path.parent().unwrap_or(path), || file::put(path, 0o600, content))
}

/// Reads at most `limit` bytes of a file; `None` when there is no such file.
///
/// # Errors
/// An I/O error; `FileTooLarge` if the file is longer.
pub fn read_bounded(path: &Path, limit: usize) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut content = Vec::new();
    let most = u64::try_from(limit).unwrap_or(u64::MAX).saturating_add(1);
    file.take(most).read_to_end(&mut content)?;
    if content.len() > limit {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(Some(content))
}

/// Removes a file. A missing file is not an error.
///
/// # Errors
/// An I/O error.
pub fn remove_file(path: &Path) -> io::Result<()> {
    absent_is_fine(fs::remove_file(path))
}

/// Removes a folder with its content. A missing folder is not an error.
///
/// # Errors
/// An I/O error.
pub fn remove_folder(path: &Path) -> io::Result<()> {
    absent_is_fine(fs::remove_dir_all(path))
}

fn absent_is_fine(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::Write;

    use nix::mount::{MntFlags, MsFlags, mount, umount2};
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Runs `test` on a disk of 24 MiB, of which 17 are a reserve.
    pub(crate) fn on_small_disk(test: impl FnOnce(&Path)) {
        // Only this thread sees the mounts below.
        if unshare(CloneFlags::CLONE_NEWNS).is_err() {
            blixard_needs::missing("root with namespaces");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let (none, place) = (None::<&str>, folder.path());
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("tmpfs"), place, Some("tmpfs"), MsFlags::empty(), Some("size=24m")).unwrap();
        fs::write(place.join("blixard.reserve"), vec![0; 17 << 20]).unwrap();
        test(place);
        umount2(place, MntFlags::MNT_DETACH).unwrap();
    }

    /// Fills the disk, as guests can.
    pub(crate) fn fill(place: &Path) {
        let mut disk = File::options().create(true).append(true).open(place.join("disk")).unwrap();
        while disk.write_all(&[1; 4096]).is_ok() {}
    }

    #[test]
    fn files_on_a_full_disk_cost_little_more_of_the_reserve_than_they_need() {
        on_small_disk(|place| {
            let kept = place.join("kept");
            folder(&kept).unwrap();
            let plan = kept.join("plan.json");
            for content in 1..=40 {
                fill(place);
                replace(&plan, &[content; 1 << 20]).unwrap();
            }
            fill(place);
            assert!(reserve::is_disk_full(place));
            assert_eq!(replace(&plan, &vec![0; 18 << 20]).unwrap_err().kind(), io::ErrorKind::StorageFull);
            assert!(fs::read(&plan).unwrap() == [40; 1 << 20]);
            let left = place.join("blixard.reserve").metadata().unwrap().len();
            assert!(left > 12 << 20, "{left} bytes are left");
        });
    }

    #[test]
    fn a_file_that_is_too_long_or_cannot_be_opened_does_not_count_as_missing() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("file");
        assert_eq!(read_bounded(&path, 4).unwrap(), None);
        put(&path, b"data").unwrap();
        assert_eq!(read_bounded(&path, 4).unwrap().unwrap(), b"data");
        assert_eq!(read_bounded(&path, 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(read_bounded(&path.join("inner"), 4).unwrap_err().kind(), io::ErrorKind::NotADirectory);
    }
}
