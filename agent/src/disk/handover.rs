//! Lets the node fill a file that then becomes a disk, so that a restore writes its data only once.
//!
//! The file belongs to the agent, so the node can write it only through the descriptor that it has got. It
//! has no name until the agent takes it, so nothing is left if the node gives up.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use blixard_agent_api::{Problem, ProblemKind};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, FcntlArg, fcntl};
use nix::unistd::{geteuid, linkat};

use crate::config::Config;
use crate::error::refused;
use crate::{durable, file_lock};

/// How long to wait for the last writer. The program that has filled the file may still be ending.
const CLOSE_TIME: Duration = Duration::from_secs(1);

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Creates the file. Returns a descriptor for writing and one for reading.
///
/// # Errors
/// New disks are not files, or the file cannot be created.
pub fn open(config: &Config) -> Result<Vec<OwnedFd>, Problem> {
    if config.pool.is_some() {
        return Err(refused(ProblemKind::Invalid, "the volumes of this host are in a thin pool"));
    }
    let created = create(&config.state.join("volumes")).map(|files| files.map(OwnedFd::from).into());
    created
        .map_err(|error| refused(ProblemKind::Host, format!("cannot create a file for an import: {error}")))
}

fn create(folder: &Path) -> io::Result<[File; 2]> {
    let writer = OpenOptions::new().write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(folder)?;
    let reader = File::open(path_of(&writer))?;
    Ok([writer, reader])
}

/// Gives a file from [`open`] this name, and opens it for writing. Returns `None` for any other file, and for
/// one that a process can still write. The caller then has to copy it.
pub(super) fn take(file: &File, path: &Path) -> io::Result<Option<File>> {
    let (data, access) = (file.metadata()?, fcntl(file, FcntlArg::F_GETFL)? & libc::O_ACCMODE);
    let is_private = data.uid() == geteuid().as_raw() && data.mode() & 0o7777 == 0o600;
    if !is_private || data.nlink() != 0 || access != libc::O_RDONLY {
        return Ok(None);
    }
    durable::remove_file(path)?;
    // Linux refuses a deleted file, and one from the mount namespace of an earlier agent.
    if linkat(AT_FDCWD, path_of(file).as_str(), AT_FDCWD, path, AtFlags::AT_SYMLINK_FOLLOW).is_err() {
        return Ok(None);
    }
    let own = File::open(path)?;
    let is_closed = file_lock::within(CLOSE_TIME, || check_no_writer(&own)).unwrap_or(false);
    // Another request may have passed the same file.
    if is_closed && own.metadata()?.nlink() == 1 {
        return OpenOptions::new().write(true).open(path).map(Some);
    }
    durable::remove_file(path).map(|()| None)
}

/// Linux grants a read lease only if no descriptor or mapping in any process can write the file.
fn check_no_writer(file: &File) -> Result<(), TryLockError> {
    // SAFETY: the call takes a descriptor and a number, and touches no memory of ours.
    let lease =
        |kind: libc::c_int| Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) });
    // While the agent has the lease, opening the file for writing would send it a signal.
    match lease(libc::F_RDLCK).and_then(|_| lease(libc::F_UNLCK)) {
        Ok(_) => Ok(()),
        Err(Errno::EAGAIN) => Err(TryLockError::WouldBlock),
        Err(errno) => Err(TryLockError::Error(errno.into())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileExt;

    use blixard_vmm_api::VmId;

    use super::*;
    use crate::disk::DiskDriver;
    use crate::disk::file::FileDisks;

    #[test]
    fn a_file_becomes_a_volume_once_and_only_if_it_has_no_writer() {
        let folder = tempfile::tempdir().unwrap();
        let disks = FileDisks::open(folder.path()).unwrap();
        let [writer, reader] = create(&folder.path().join("volumes")).unwrap();
        let import = |number, from: &File| {
            let id = VmId::from_u128(number);
            disks.import(id, 6, from).unwrap();
            let disk = File::from(disks.open_to_read(id).unwrap());
            let is_taken = disk.metadata().unwrap().ino() == from.metadata().unwrap().ino();
            (is_taken, fs::read(path_of(&disk)).unwrap())
        };
        writer.write_all_at(b"data", 0).unwrap();
        assert_eq!(import(1, &reader), (false, b"data\0\0".to_vec()), "the writer is still open");
        drop(writer);

        let [writer, reader] = create(&folder.path().join("volumes")).unwrap();
        writer.write_all_at(b"more", 0).unwrap();
        drop(writer);
        assert_eq!(import(2, &reader), (true, b"more\0\0".to_vec()));
        assert_eq!(import(3, &reader), (false, b"more\0\0".to_vec()), "two volumes must not share a file");
        disks.remove(VmId::from_u128(2)).unwrap();
        assert_eq!(import(4, &reader), (false, b"more\0\0".to_vec()), "a deleted volume stays deleted");
        assert_eq!(fs::read_dir(folder.path().join("volumes")).unwrap().count(), 3);
    }
}
