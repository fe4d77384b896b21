//! Creates files below a folder. No path or link can escape from that folder.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::rc::Rc;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// How many names for a temporary file are tried.
const TRIES: u32 = 100;
const FOLDER: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// An open folder below which files are created.
pub struct Folder {
    base: Rc<OwnedFd>,
    follows: bool,
    /// The parent of the previous file. Most files have the same parent as their predecessor.
    last: Option<(Vec<u8>, Rc<OwnedFd>)>,
}

impl Folder {
    /// The folder at this path. With `follows`, links in it are followed.
    ///
    /// # Errors
    /// It cannot be opened.
    pub fn open(path: &Path, follows: bool) -> io::Result<Self> {
        Ok(Self { base: Rc::new(rustix::fs::open(path, FOLDER, Mode::empty())?), follows, last: None })
    }

    /// Opens the folder that contains `path`, and creates it if it is missing. Returns it with the last name
    /// of the path.
    ///
    /// # Errors
    /// A link leads out of this folder, or a file is in the way.
    pub fn above<'a>(&mut self, path: &'a [u8]) -> io::Result<(Rc<OwnedFd>, &'a [u8])> {
        let slash = path.iter().rposition(|byte| *byte == b'/');
        let (above, name) = slash.and_then(|at| path.split_at_checked(at)).unwrap_or((&[], path));
        let name = name.trim_prefix(b"/");
        if above.is_empty() {
            return Ok((Rc::clone(&self.base), name));
        }
        if let Some((known, folder)) = &self.last
            && known == above
        {
            return Ok((Rc::clone(folder), name));
        }
        let folder = match self.beneath(above) {
            Err(Errno::NOENT | Errno::NOSYS | Errno::PERM) => self.walk(above)?,
            other => other?,
        };
        let folder = Rc::new(folder);
        self.last = Some((above.to_vec(), Rc::clone(&folder)));
        Ok((folder, name))
    }

    /// Opens a folder below this one. With `follows`, it follows links that stay inside.
    fn beneath(&self, path: &[u8]) -> Result<OwnedFd, Errno> {
        let links = if self.follows { ResolveFlags::NO_MAGICLINKS } else { ResolveFlags::NO_SYMLINKS };
        let resolve = ResolveFlags::BENEATH | links;
        rustix::fs::openat2(&self.base, path, FOLDER, Mode::empty(), resolve)
    }

    /// Opens one folder after the other, and creates those that are missing. Where Linux is older than 5.6,
    /// it follows no links.
    fn walk(&self, path: &[u8]) -> io::Result<OwnedFd> {
        let mut folder = self.base.try_clone()?;
        let mut end = 0;
        for name in path.split(|byte| *byte == b'/') {
            end += name.len() + usize::from(end > 0);
            let whole = path.get(..end).unwrap_or(path);
            folder = match self.beneath(whole) {
                Err(Errno::NOENT) => create(&folder, name)?,
                Err(Errno::NOSYS | Errno::PERM) => match enter(&folder, name) {
                    Err(Errno::NOENT) => create(&folder, name)?,
                    other => other?,
                },
                other => other?,
            };
        }
        Ok(folder)
    }
}

fn enter(folder: &OwnedFd, name: &[u8]) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(folder, name, FOLDER | OFlags::NOFOLLOW, Mode::empty())
}

fn create(folder: &OwnedFd, name: &[u8]) -> Result<OwnedFd, Errno> {
    rustix::fs::mkdirat(folder, name, Mode::from_raw_mode(0o755))?;
    enter(folder, name)
}

/// A new file, which appears under its name when it is complete. An incomplete file is deleted.
pub struct New<'a> {
    folder: &'a OwnedFd,
    name: &'a [u8],
    /// Its temporary name, if another file has the final one.
    temporary: Option<Vec<u8>>,
    is_complete: bool,
}

impl<'a> New<'a> {
    /// Calls `make` with a name that is free.
    ///
    /// # Errors
    /// Those of `make`, or a folder has the name.
    pub fn make<T>(
        folder: &'a OwnedFd,
        name: &'a [u8],
        make: impl Fn(BorrowedFd<'_>, &[u8]) -> Result<T, Errno>,
    ) -> io::Result<(Self, T)> {
        let new = |temporary| Self { folder, name, temporary, is_complete: false };
        match make(folder.as_fd(), name) {
            Err(Errno::EXIST) => {}
            made => return made.map(|made| (new(None), made)).map_err(io::Error::from),
        }
        if is_folder(folder, name) {
            return Err(io::Error::new(io::ErrorKind::IsADirectory, "a folder has this name"));
        }
        for number in 0..TRIES {
            let temporary = format!(".blixard-{}-{number}", std::process::id()).into_bytes();
            match make(folder.as_fd(), &temporary) {
                Err(Errno::EXIST) => {}
                made => return Ok((new(Some(temporary)), made?)),
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    /// The name that it has now.
    pub fn name(&self) -> &[u8] {
        self.temporary.as_deref().unwrap_or(self.name)
    }

    /// A file that is a mount cannot be replaced, so it gets the content.
    fn overwrite(&self, temporary: &[u8]) -> io::Result<()> {
        let open = |name: &[u8], flags: OFlags| {
            let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            rustix::fs::openat(self.folder, name, flags, Mode::empty()).map(File::from)
        };
        let mut from = open(temporary, OFlags::RDONLY)?;
        let found = from.metadata()?;
        if !found.is_file() {
            return Err(Errno::BUSY.into());
        }
        let mut to = open(self.name, OFlags::WRONLY | OFlags::TRUNC)?;
        io::copy(&mut from, &mut to)?;
        to.set_modified(found.modified()?)
    }

    /// Renames the file to its final name.
    ///
    /// # Errors
    /// The kernel refuses it.
    pub fn finish(mut self) -> io::Result<()> {
        if let Some(temporary) = &self.temporary {
            match rustix::fs::renameat(self.folder, temporary, self.folder, self.name) {
                Err(Errno::BUSY) => self.overwrite(temporary)?,
                renamed => renamed?,
            }
            // If both were names of the same file, nothing was renamed.
            let _gone = rustix::fs::unlinkat(self.folder, temporary, AtFlags::empty());
        }
        self.is_complete = true;
        Ok(())
    }
}

impl Drop for New<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            // The copy has failed already, and reports why.
            let _kept = rustix::fs::unlinkat(self.folder, self.name(), AtFlags::empty());
        }
    }
}

/// Creates a folder and those above it. Only their owner can write to them, whatever the umask is.
///
/// # Errors
/// As mkdir(2).
pub fn make_folders(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o755).create(path)
}

/// Whether there is a folder of this name. A link to a folder does not count.
pub fn is_folder(above: &OwnedFd, name: &[u8]) -> bool {
    let found = rustix::fs::statat(above, name, AtFlags::SYMLINK_NOFOLLOW);
    found.is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Directory)
}

/// Opens a folder for changes of its mode and owner.
///
/// # Errors
/// It is not a folder.
pub fn open_folder(above: &OwnedFd, name: &[u8]) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(above, name, flags, Mode::empty())?.into())
}
