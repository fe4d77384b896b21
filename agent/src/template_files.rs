//! The files of a template. They have no names and exist as long as the agent or a VM has them open. So no
//! template outlives the VMM and the boot of the host that it was made with, and none is ever left behind.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use sha2::{Digest, Sha256};

/// Name of a file for the moment in which it is created.
const NEW: &str = "template.new";
/// Bytes that are read at once.
const CHUNK: usize = 256 << 10;

/// A complete template.
#[derive(Debug)]
pub struct Template {
    /// How long its boot and its trial starts took.
    pub made_in: Duration,
    /// State and memory.
    files: [File; 2],
    stamps: [Stamp; 2],
    checksum: [u8; 32],
    bytes: u64,
    /// A sealed file in memory with the pages that a start uses.
    working_set: Option<OwnedFd>,
    no_spares_until: Mutex<Option<Instant>>,
}

/// Length of a file and time of its last change.
type Stamp = (u64, i64, i64);

/// Creates a file without a name on the file system of `folder`. One thread at a time may do this.
///
/// # Errors
/// An I/O error.
pub fn unnamed(folder: &Path) -> io::Result<File> {
    let path = folder.join(NEW);
    let file =
        OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

impl Template {
    /// A template with this state and memory. No other process may have the files open for writing.
    ///
    /// # Errors
    /// They cannot be flushed or read.
    pub fn new(files: [File; 2]) -> io::Result<Self> {
        let [state, memory] = &files;
        // The host may drop their pages from memory. They must be readable from the disk then.
        files.iter().try_for_each(File::sync_data)?;
        let bytes = (state.metadata()?.blocks() + memory.metadata()?.blocks()) * 512;
        let stamps = [stamp(state)?, stamp(memory)?];
        Ok(Self {
            made_in: Duration::ZERO,
            stamps,
            checksum: checksum(&files)?,
            bytes,
            files,
            working_set: None,
            no_spares_until: Mutex::default(),
        })
    }

    /// Adds the working set, which must be a sealed file.
    pub fn set_working_set(&mut self, file: OwnedFd) {
        self.working_set = Some(file);
    }

    /// The working set for one VMM. A VM also starts without it.
    pub fn working_set(&self) -> Option<OwnedFd> {
        self.working_set.as_ref()?.try_clone().ok()
    }

    /// Disables spare VMMs for this template until then.
    pub fn pause_spares(&self, until: Instant) {
        *ignore_poison(self.no_spares_until.lock()) = Some(until);
    }

    /// Whether its VMs may use spare VMMs.
    pub fn allows_spares(&self, now: Instant) -> bool {
        ignore_poison(self.no_spares_until.lock()).is_none_or(|until| until <= now)
    }

    /// The disk space that it takes, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Opens state and memory for reading only. Each VMM gets file positions of its own.
    ///
    /// # Errors
    /// A file was changed, or cannot be opened.
    pub fn open(&self) -> io::Result<[OwnedFd; 2]> {
        let [state, memory] = &self.files;
        if [stamp(state)?, stamp(memory)?] != self.stamps {
            return Err(io::Error::other("its files were changed"));
        }
        let open = |file: &File| File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map(OwnedFd::from);
        Ok([open(state)?, open(memory)?])
    }

    /// Whether the files still have their content. This reads all of it.
    pub fn is_intact(&self) -> bool {
        checksum(&self.files).is_ok_and(|now| now == self.checksum)
    }
}

fn stamp(file: &File) -> io::Result<Stamp> {
    file.metadata().map(|data| (data.len(), data.mtime(), data.mtime_nsec()))
}

/// Hashes the pages that are not zero, with their positions. Holes are skipped, because the memory of a large
/// VM is nearly all holes.
fn checksum(files: &[File; 2]) -> io::Result<[u8; 32]> {
    const PAGE: usize = 4096;
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; CHUNK]);
    for file in files {
        let mut at = 0;
        loop {
            at = match lseek(file, at, Whence::SeekData) {
                Ok(data) => data / 4096 * 4096,
                Err(Errno::ENXIO) => break,
                Err(errno) => return Err(errno.into()),
            };
            let length = file.read_at(&mut buffer, at.cast_unsigned())?;
            for page in buffer.get(..length).unwrap_or_default().chunks(PAGE) {
                if page != [0; PAGE] {
                    hash.update(at.to_le_bytes());
                    hash.update(page);
                }
                at += 4096;
            }
            if length == 0 {
                break;
            }
        }
    }
    Ok(hash.finalize().into())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A template with a few bytes of state, and a terabyte of memory that is nearly all holes.
    pub fn template() -> Template {
        let folder = tempfile::tempdir().unwrap();
        let files = [(); 2].map(|()| unnamed(folder.path()).unwrap());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        files[0].write_all_at(b"state", 0).unwrap();
        files[1].set_len(1 << 40).unwrap();
        files[1].write_all_at(b"memory", 5 << 30).unwrap();
        Template::new(files).unwrap()
    }

    #[test]
    fn a_vmm_cannot_write_to_a_template_and_a_change_is_noticed() {
        let template = template();
        let [_, memory] = template.open().unwrap().map(File::from);
        assert!(memory.write_all_at(b"x", 0).is_err());
        assert!(template.is_intact());
        template.files[1].write_all_at(b"x", 7 << 30).unwrap();
        assert!(!template.is_intact());
        template.files[0].set_len(1).unwrap();
        assert!(template.open().is_err());
    }
}
