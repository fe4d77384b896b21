//! A folder of a guest with copies, and the records about them in its `.blixard`:
//!
//! * `files`: each file as it was delivered
//! * `digests`: a line `DIGEST SUBPATH` for each copy
//! * `incoming`: a change that is being prepared, with new versions of these records
//! * `ready`: the same when it is complete and on disk. From then on it is carried out, also after a crash.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::listing::{self, Listing};
use crate::error::CopyError;
use crate::tree::{self, Existing};

/// The folder of the records.
pub const RECORDS: &str = ".blixard";
/// The digest of a copy that was filled from the guest's own files. It is unknown what a client once sent.
pub const ADOPTED: &str = "adopted";
const FILES: &str = "files";
const DIGESTS: &str = "digests";
const INCOMING: &str = "incoming";
const READY: &str = "ready";
/// In a change: the new files, and the file that names their subpath.
const CONTENT: &str = "content";
const SUBPATH: &str = "subpath";

/// The digest of each copy by its subpath.
pub type Digests = BTreeMap<PathBuf, String>;

/// A folder with copies. The caller ensures that only one process changes it at a time.
#[derive(Debug, Clone, Copy)]
pub struct Store<'a>(pub &'a Path);

impl Store<'_> {
    fn record(self, name: &str) -> PathBuf {
        self.0.join(RECORDS).join(name)
    }

    /// What was last delivered.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn digests(self) -> io::Result<Digests> {
        read_digests(&self.record(DIGESTS))
    }

    pub(super) fn files(self) -> io::Result<Listing> {
        match File::open(self.record(FILES)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Listing::new()),
            file => listing::read(&mut BufReader::new(file?)),
        }
    }

    /// What is at a subpath. No link is followed, because it could lead into another mount.
    pub(super) fn find(self, subpath: &Path) -> io::Result<Option<Metadata>> {
        let (mut path, mut last) = (self.0.to_owned(), None::<Metadata>);
        for name in subpath {
            if last.as_ref().is_some_and(|above| !above.is_dir()) {
                return Err(ErrorKind::NotADirectory.into());
            }
            path.push(name);
            last = tree::find(&path)?;
            if last.is_none() {
                break;
            }
        }
        Ok(last)
    }

    /// Begins a change. Returns the path for its files, which does not exist.
    pub(super) fn begin(self) -> io::Result<PathBuf> {
        self.abandon()?;
        tree::make_folders(&self.record(INCOMING))?;
        tree::set_access(&self.0.join(RECORDS), None, None, Some(0o700))?;
        Ok(self.record(INCOMING).join(CONTENT))
    }

    /// Frees the space of a change that was not committed.
    pub(super) fn abandon(self) -> io::Result<()> {
        tree::remove(&self.record(INCOMING))
    }

    /// Carries out the change that was begun.
    pub(super) fn commit(self, subpath: &Path, digest: &str, files: Option<&Listing>) -> io::Result<()> {
        let incoming = self.record(INCOMING);
        self.find(subpath)?;
        let mut digests = self.digests()?;
        if let Some(files) = files {
            listing::write(files, File::create(incoming.join(FILES))?)?;
            let inner =
                digests.iter_mut().filter(|(path, old)| path.starts_with(subpath) && **old == ADOPTED);
            inner.for_each(|(_, old)| old.clear());
        }
        digests.insert(subpath.into(), digest.into());
        let lines: Vec<_> =
            digests.iter().map(|(path, digest)| format!("{digest} {}", path.display())).collect();
        fs::write(incoming.join(DIGESTS), lines.join("\n"))?;
        fs::write(incoming.join(SUBPATH), subpath.as_os_str().as_bytes())?;
        tree::sync(self.0)?;
        fs::rename(incoming, self.record(READY))?;
        self.complete()
    }

    /// Whether a change was committed and is not complete.
    pub fn is_interrupted(self) -> bool {
        self.record(READY).exists()
    }

    /// Completes a change that was committed.
    ///
    /// # Errors
    /// A file cannot be written. The next call tries again.
    pub fn complete(self) -> io::Result<()> {
        let ready = self.record(READY);
        // This record is moved last.
        if tree::find(&ready.join(DIGESTS))?.is_some() {
            let subpath = PathBuf::from(fs::read_to_string(ready.join(SUBPATH))?);
            let is_adopted =
                read_digests(&ready.join(DIGESTS))?.get(&subpath).is_some_and(|it| it == ADOPTED);
            let existing = if is_adopted { Existing::Stays } else { Existing::IsReplaced };
            let target = self.0.join(subpath);
            target.parent().map_or(Ok(()), tree::make_folders)?;
            tree::merge(&ready.join(CONTENT), &target, existing)?;
            tree::sync(self.0)?;
            if tree::find(&ready.join(FILES))?.is_some() {
                fs::rename(ready.join(FILES), self.record(FILES))?;
            }
            fs::rename(ready.join(DIGESTS), self.record(DIGESTS))?;
            File::open(self.0.join(RECORDS))?.sync_all()?;
        }
        tree::remove(&ready)
    }

    /// Fills a subpath from the guest's own files, unless it was filled before. Nothing is overwritten.
    ///
    /// # Errors
    /// A file cannot be copied. The subpath then does not count as filled.
    pub fn adopt(self, subpath: &Path, from: &Path) -> Result<(), CopyError> {
        let failed = CopyError::at("fill", subpath);
        if self.digests().map_err(&failed)?.contains_key(subpath) {
            return Ok(());
        }
        tree::copy(from, &self.begin().map_err(&failed)?).inspect_err(|_| drop(self.abandon()))?;
        // The folder may exist because a subpath in it was filled first.
        if !tree::is_empty(from) && self.find(subpath).map_err(&failed)?.is_some_and(|found| found.is_dir()) {
            from.metadata().and_then(|it| tree::copy_access(&it, &self.0.join(subpath))).map_err(&failed)?;
        }
        self.commit(subpath, ADOPTED, None).map_err(&failed)
    }

    /// Records that the client has no files for a subpath, so that all its later files count as new.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn deliver_nothing(self, subpath: &Path) -> io::Result<()> {
        self.begin()?;
        self.commit(subpath, "", None)
    }
}

fn read_digests(path: &Path) -> io::Result<Digests> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text?,
    };
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    Ok(pairs.map(|(digest, subpath)| (subpath.into(), digest.into())).collect())
}
