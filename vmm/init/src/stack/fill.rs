//! Gives an empty volume content, owner and mode of the image's folder, as in Docker.
//!
//! The guest may end meanwhile, and other guests may use a shared volume. So the files are copied into a
//! folder of their own, which is renamed when it is complete. They are moved from there and replace nothing.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use blixard_copy::tree::{self, Existing};

use super::lock::{self, LOCK};

/// The copy while it is made, and when it is complete.
const COPYING: &str = ".blixard-copying";
const COPIED: &str = ".blixard-copied";
/// The file with which an init of version 0.1.0 marks a volume that has only an incomplete copy.
const UNFINISHED: &str = ".blixard-unfinished";
/// The folder for recovered files that each new file system has.
const LOST: &str = "lost+found";

/// Whether a folder has no files of a user.
pub fn is_unused(folder: &Path) -> bool {
    let is_ours = |entry: fs::DirEntry| {
        let name = entry.file_name();
        name == LOCK || name == COPYING || (name == LOST && tree::is_empty(&entry.path()))
    };
    fs::read_dir(folder).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_ours)))
}

/// Removes what is not data from a writable volume, because databases refuse a folder that is not empty.
/// Returns whether the volume is new.
pub fn tidy(top: &Path) -> io::Result<bool> {
    let marker = top.join(UNFINISHED);
    if !marker.exists() {
        return Ok(is_unused(top) && fs::remove_dir(top.join(LOST)).is_ok());
    }
    for entry in fs::read_dir(top)?.collect::<io::Result<Vec<_>>>()? {
        if entry.file_name() != UNFINISHED {
            tree::remove(&entry.path())?;
        }
    }
    fs::remove_file(marker).map(|()| true)
}

/// Fills `folder` of the volume at `top` from `image` if it is empty, and completes an interrupted filling.
pub fn fill(top: &Path, folder: &Path, image: Option<&Path>) -> io::Result<()> {
    let (copying, copied) = (folder.join(COPYING), folder.join(COPIED));
    let image = image.filter(|image| image.is_dir() && is_unused(folder));
    let content = image.filter(|image| !tree::is_empty(image));
    if let Some(image) = image {
        // Another VM may have prepared the owner of the empty volume for this one.
        let has = folder.metadata()?;
        if content.is_some() || (has.uid(), has.gid(), has.mode() & 0o7777) == (0, 0, 0o755) {
            tree::copy_access(&image.metadata()?, &folder.join("."))?;
        }
    }
    if content.is_none() && !copying.exists() && !copied.exists() {
        return Ok(());
    }
    lock::alone(top, || {
        tree::remove(&copying)?;
        if let Some(image) = content.filter(|_| is_unused(folder)) {
            tree::copy(image, &copying).map_err(io::Error::other)?;
            tree::sync(folder)?;
            fs::rename(&copying, &copied)?;
        }
        tree::merge(&copied, &folder.join("."), Existing::Stays)?;
        tree::remove(&copied)?;
        fs::File::open(folder)?.sync_all()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names in a new volume with these files after a start, and its mode.
    fn after_start(files: &[&str]) -> (String, u32) {
        let guest = tempfile::tempdir().unwrap();
        let (image, volume) = (guest.path().join("image"), guest.path().join("volume"));
        fs::create_dir_all(volume.join(LOST)).unwrap();
        for file in files.iter().map(|name| volume.join(name)).chain([image.join("deep/file")]) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "text").unwrap();
        }
        tree::set_access(&image, None, None, Some(0o1770)).unwrap();
        tree::set_access(&volume, None, None, Some(0o755)).unwrap();
        tidy(&volume).unwrap();
        fill(&volume, &volume, Some(&image)).unwrap();
        let entries = fs::read_dir(&volume).unwrap().flatten();
        let mut names: Vec<String> = entries.map(|it| it.file_name().into_string().unwrap()).collect();
        names.sort();
        (names.join(" "), volume.metadata().unwrap().mode() & 0o7777)
    }

    #[test]
    fn a_new_volume_starts_with_the_files_of_the_image() {
        assert_eq!(after_start(&[]), ("deep".into(), 0o1770));
    }

    #[test]
    fn a_volume_with_files_is_not_changed() {
        assert_eq!(after_start(&["mine"]), ("lost+found mine".into(), 0o755));
        assert_eq!(after_start(&["lost+found/recovered"]), ("lost+found".into(), 0o755));
    }

    #[test]
    fn an_interrupted_copy_starts_again_or_is_completed() {
        assert_eq!(after_start(&[UNFINISHED, "half/copied"]).0, "deep");
        assert_eq!(after_start(&[".blixard-copying/half"]).0, "deep");
        assert_eq!(after_start(&[".blixard-copying/half", "theirs"]).0, "lost+found theirs");
        assert_eq!(after_start(&[".blixard-copied/rest", "first"]).0, "first lost+found rest");
    }
}
