//! Holds the new content of a file until it is complete.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;

/// Most bytes in memory. Smaller content needs no second file, which those who watch the folder would see.
const MEMORY_MAX: usize = 4 << 20;

/// The content so far.
pub struct Staged<'a> {
    target: &'a Path,
    head: Vec<u8>,
    /// What follows `head`.
    rest: Option<File>,
}

impl<'a> Staged<'a> {
    /// Empty content for the file at this path.
    pub fn new(target: &'a Path) -> Self {
        Self { target, head: vec![], rest: None }
    }

    /// Gives the content to a file that has just been opened.
    pub fn overwrite(self, file: &mut File) -> io::Result<()> {
        let rest = self.rest.as_ref().map(File::metadata).transpose()?;
        let length = self.head.len() as u64 + rest.map_or(0, |rest| rest.len());
        // A full disk must fail before the first byte changes. Not all file systems can reserve room.
        if let Err(error @ (Errno::NOSPC | Errno::DQUOT)) =
            rustix::fs::fallocate(&*file, FallocateFlags::KEEP_SIZE, 0, length)
        {
            return Err(error.into());
        }
        file.write_all(&self.head)?;
        if let Some(mut rest) = self.rest {
            rest.rewind()?;
            io::copy(&mut rest, file)?;
        }
        file.set_len(length)
    }
}

impl Write for Staged<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.rest {
            Some(rest) => rest.write(bytes),
            None if self.head.len() + bytes.len() <= MEMORY_MAX => self.head.write(bytes),
            None => {
                // The user may be allowed to write the file, but not its folder.
                let beside = unnamed(self.target.parent().unwrap_or(self.target));
                self.rest.insert(beside.or_else(|_| unnamed(Path::new("/tmp")))?).write(bytes)
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Creates a file without a name. Overlays have `O_TMPFILE` only in recent kernels.
fn unnamed(folder: &Path) -> io::Result<File> {
    let path = folder.join(format!(".blixard-write-{}", std::process::id()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}
