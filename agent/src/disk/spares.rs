//! Empty disks that are made ahead, so that a start only has to rename one instead of writing and flushing
//! it.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;

use crate::{copy, durable};

/// Most spare disks, of all sizes together.
const SPARES_MAX: usize = 4;

/// The spare disks. Each disk that is created asks for one of its size, so there are as many as were
/// needed at once lately.
#[derive(Debug)]
pub struct Spares {
    folder: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Sizes in bytes and paths of those that are complete and flushed, the oldest first.
    ready: VecDeque<(u64, PathBuf)>,
    /// Sizes that are asked for.
    wanted: VecDeque<u64>,
    made: u64,
}

impl Spares {
    /// Begins without any. Those of an earlier agent are removed, because they may be incomplete.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn open(folder: PathBuf) -> io::Result<Self> {
        durable::remove_folder(&folder)?;
        durable::folder(&folder)?;
        Ok(Self { folder, state: Mutex::default() })
    }

    /// Moves a spare of this size to `path`. Returns false if there is none. The caller flushes the folder.
    pub fn take(&self, size_bytes: u64, path: &Path) -> bool {
        let spare = {
            let mut state = ignore_poison(self.state.lock());
            if state.wanted.len() < SPARES_MAX {
                state.wanted.push_back(size_bytes);
            }
            let at = state.ready.iter().position(|(size, _)| *size == size_bytes);
            at.and_then(|at| state.ready.remove(at))
        };
        // The disks may be on another file system.
        spare.is_some_and(|(_, spare)| fs::rename(&spare, path).inspect_err(|_| discard(&spare)).is_ok())
    }

    /// Makes up to [`SPARES_MAX`] of the requested spares. `empty` opens an empty file system of a size.
    pub fn refill(&self, empty: impl Fn(u64) -> Option<File>) {
        // A steady stream of starts must not keep the caller from its other work.
        for _ in 0..SPARES_MAX {
            let (size_bytes, path) = {
                let mut state = ignore_poison(self.state.lock());
                let Some(size_bytes) = state.wanted.pop_front() else { return };
                state.made += 1;
                (size_bytes, self.folder.join(state.made.to_string()))
            };
            if empty(size_bytes).is_none_or(|empty| write(&empty, &path, size_bytes).is_err()) {
                // The next start makes its disk itself, and reports what is wrong.
                discard(&path);
                continue;
            }
            let mut state = ignore_poison(self.state.lock());
            state.ready.push_back((size_bytes, path));
            let oldest = (state.ready.len() > SPARES_MAX).then(|| state.ready.pop_front()).flatten();
            drop(state);
            oldest.inspect(|(_, path)| discard(path));
        }
    }
}

fn write(empty: &File, path: &Path, size_bytes: u64) -> io::Result<()> {
    let file = super::new_file(path)?;
    copy::sparse(empty, &file, size_bytes)?;
    file.sync_all()
}

fn discard(path: &Path) {
    // The next agent removes what is left.
    let _left = durable::remove_file(path);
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
        assert!((0..9).all(|_| !spares.take(4, &path("first"))));
        spares.refill(|_| File::open(path("empty")).ok());
        assert!(!spares.take(8, &path("larger")));
        let taken = (0..9).filter(|number| spares.take(4, &path(&number.to_string()))).count();
        assert_eq!((taken, fs::read(path("0")).unwrap()), (SPARES_MAX, b"ext4".to_vec()));
        spares.refill(|_| File::open(path("empty")).ok());
        let again = Spares::open(path("spares")).unwrap();
        assert!(!again.take(4, &path("later")) && fs::read_dir(path("spares")).unwrap().next().is_none());
    }

    #[test]
    fn a_refill_ends_although_starts_keep_asking_for_spares() {
        let folder = tempfile::tempdir().unwrap();
        let spares = Spares::open(folder.path().join("spares")).unwrap();
        let ask = || spares.take(4, &folder.path().join("volume"));
        let attempts = std::cell::Cell::new(0);
        ask();
        spares.refill(|_| {
            if attempts.replace(attempts.get() + 1) < 100 {
                ask();
            }
            None
        });
        assert_eq!(attempts.get(), SPARES_MAX);
    }

    #[test]
    fn a_spare_that_cannot_be_filled_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("empty"), b"ext4").unwrap();
        let spares = Spares::open(path("spares")).unwrap();
        assert!(!spares.take(4, &path("first")));
        spares.refill(|_| File::options().write(true).open(path("empty")).ok());
        assert!(!spares.take(4, &path("second")) && fs::read_dir(path("spares")).unwrap().next().is_none());
    }
}
