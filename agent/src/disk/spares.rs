//! Empty disks that are made ahead, so that a start only has to rename one instead of writing and flushing
//! it.
//!
//! The start does not flush the new name either. The ledger says which spare the VM has got, and the next
//! agent repeats a rename that a power failure has undone ([`restore`]).

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use serde::{Deserialize, Serialize};

use crate::{copy, durable};

/// Most spare disks, of all sizes together.
const SPARES_MAX: usize = 64;
/// Most spares that one refill makes, because starts that arrive meanwhile compete with it.
const REFILL_MAX: usize = 4;

/// The name of a spare disk. It is random, so that no record names a spare of a later agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpareDisk(u32, u32);

impl SpareDisk {
    fn new() -> io::Result<Self> {
        let random = || getrandom::u32().map_err(|error| io::Error::other(error.to_string()));
        Ok(Self(random()?, random()?))
    }

    fn path(self, folder: &Path) -> PathBuf {
        folder.join(format!("{}-{}", self.0, self.1))
    }
}

/// Gives each spare that is still in `folder` the path that it had got. Call this before [`Spares::open`].
///
/// # Errors
/// An I/O error.
pub fn restore(folder: &Path, taken: impl Iterator<Item = (SpareDisk, PathBuf)>) -> io::Result<()> {
    for (spare, path) in taken {
        if spare.path(folder).try_exists()? && !path.try_exists()? {
            fs::rename(spare.path(folder), &path)?;
            durable::sync_folder_of(&path)?;
        }
    }
    Ok(())
}

/// The spare disks. Each disk that is created asks for one of its size, so there are as many as were
/// needed at once lately.
#[derive(Debug)]
pub struct Spares {
    folder: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Those that are complete and flushed, with their sizes in bytes, the oldest first.
    ready: VecDeque<(u64, SpareDisk)>,
    /// Sizes that are asked for.
    wanted: VecDeque<u64>,
    /// The path of the last spare that was taken since the last refill.
    taken: Option<PathBuf>,
}

impl Spares {
    /// Begins without any. Those of an earlier agent are removed, because they may be incomplete.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn open(folder: PathBuf) -> io::Result<Self> {
        // The folder itself stays, so that its name is on disk before a spare depends on it.
        if !folder.try_exists()? {
            durable::folder(&folder).and_then(|()| durable::sync_folder_of(&folder))?;
        }
        fs::read_dir(&folder)?.try_for_each(|entry| durable::remove_file(&entry?.path()))?;
        Ok(Self { folder, state: Mutex::default() })
    }

    /// Moves a spare of this size to `path`, if there is one. All paths must be in one folder.
    pub fn take(&self, size_bytes: u64, path: &Path) -> Option<SpareDisk> {
        let (_, spare) = {
            let mut state = ignore_poison(self.state.lock());
            if state.wanted.len() < SPARES_MAX {
                state.wanted.push_back(size_bytes);
            }
            let at = state.ready.iter().position(|(size, _)| *size == size_bytes)?;
            state.ready.remove(at)?
        };
        // The disks may be on another file system.
        fs::rename(spare.path(&self.folder), path).inspect_err(|_| self.discard(spare)).ok()?;
        ignore_poison(self.state.lock()).taken = Some(path.into());
        Some(spare)
    }

    /// Makes some of the requested spares. `empty` opens an empty file system of a size. Returns whether more
    /// are requested.
    pub fn refill(&self, empty: impl Fn(u64) -> Option<File>) -> bool {
        let (sizes, taken): (Vec<u64>, _) = {
            let mut state = ignore_poison(self.state.lock());
            let count = state.wanted.len().min(REFILL_MAX);
            (state.wanted.drain(..count).collect(), state.taken.take())
        };
        // Without a journal, a flush of the spares' folder could store only the removal of an old name.
        if taken.is_some_and(|path| durable::sync_folder_of(&path).is_err()) {
            return false;
        }
        // After a failure the next start makes its disk itself, and reports what is wrong.
        let made = |size_bytes| Some((size_bytes, self.make(&empty(size_bytes)?, size_bytes).ok()?));
        let mut made: Vec<_> = sizes.into_iter().filter_map(made).collect();
        if !made.is_empty() && File::open(&self.folder).and_then(|folder| folder.sync_all()).is_err() {
            made.drain(..).for_each(|(_, spare)| self.discard(spare));
        }
        let mut state = ignore_poison(self.state.lock());
        state.ready.extend(made);
        let excess = state.ready.len().saturating_sub(SPARES_MAX);
        let (oldest, wants_more): (Vec<_>, _) =
            (state.ready.drain(..excess).collect(), !state.wanted.is_empty());
        drop(state);
        oldest.into_iter().for_each(|(_, spare)| self.discard(spare));
        wants_more
    }

    /// Removes all spares, to free their space.
    pub fn clear(&self) {
        let ready = std::mem::take(&mut ignore_poison(self.state.lock()).ready);
        ready.into_iter().for_each(|(_, spare)| self.discard(spare));
    }

    fn make(&self, empty: &File, size_bytes: u64) -> io::Result<SpareDisk> {
        let spare = SpareDisk::new()?;
        let file = super::new_file(&spare.path(&self.folder))?;
        let filled = copy::sparse(empty, &file, size_bytes).and_then(|_| file.sync_all());
        filled.map(|()| spare).inspect_err(|_| self.discard(spare))
    }

    fn discard(&self, spare: SpareDisk) {
        // The next agent removes what is left.
        let _left = durable::remove_file(&spare.path(&self.folder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_spare_is_taken_once_and_only_for_its_size() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("empty"), b"ext4").unwrap();
        let spares = Spares::open(path("spares")).unwrap();
        assert!((0..99).all(|_| spares.take(4, &path("first")).is_none()));
        while spares.refill(|_| File::open(path("empty")).ok()) {}
        assert_eq!(spares.take(8, &path("larger")), None);
        let taken = (0..99).filter_map(|number| spares.take(4, &path(&number.to_string()))).count();
        assert_eq!((taken, fs::read(path("0")).unwrap()), (SPARES_MAX, b"ext4".to_vec()));
        spares.refill(|_| File::open(path("empty")).ok());
        let again = Spares::open(path("spares")).unwrap();
        assert_eq!(again.take(4, &path("later")), None);
        assert!(fs::read_dir(path("spares")).unwrap().next().is_none());
    }

    #[test]
    fn a_rename_that_was_lost_is_repeated_and_replaces_no_disk() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("empty"), b"ext4").unwrap();
        let spares = Spares::open(path("spares")).unwrap();
        let names = ["lost", "replaced", "removed"];
        assert!(names.iter().all(|name| spares.take(4, &path(name)).is_none()));
        spares.refill(|_| File::open(path("empty")).ok());
        let taken = names.map(|name| (spares.take(4, &path(name)).unwrap(), path(name)));
        for (spare, disk) in &taken[..2] {
            fs::write(disk, "data").unwrap();
            fs::rename(disk, spare.path(&path("spares"))).unwrap();
        }
        fs::write(path("replaced"), "other").unwrap();
        fs::remove_file(path("removed")).unwrap();
        restore(&path("spares"), taken.into_iter()).unwrap();
        let found = names.map(|name| fs::read_to_string(path(name)).ok());
        assert_eq!(found, [Some("data".into()), Some("other".into()), None]);
    }

    #[test]
    fn a_refill_ends_although_starts_keep_asking_for_spares() {
        let folder = tempfile::tempdir().unwrap();
        let spares = Spares::open(folder.path().join("spares")).unwrap();
        let ask = || spares.take(4, &folder.path().join("volume"));
        let attempts = std::cell::Cell::new(0);
        assert!((0..9).all(|_| ask().is_none()));
        assert!(spares.refill(|_| {
            attempts.set(attempts.get() + 1);
            ask();
            None
        }));
        assert_eq!(attempts.get(), REFILL_MAX);
    }

    #[test]
    fn a_spare_that_cannot_be_filled_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("empty"), b"ext4").unwrap();
        let spares = Spares::open(path("spares")).unwrap();
        assert_eq!(spares.take(4, &path("first")), None);
        spares.refill(|_| File::options().write(true).open(path("empty")).ok());
        assert_eq!(spares.take(4, &path("second")), None);
        assert!(fs::read_dir(path("spares")).unwrap().next().is_none());
    }
}
