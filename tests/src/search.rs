//! Searches the files of a host for a secret.

use std::fs::{self, File};
use std::io::BufRead;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::unistd::{Whence, lseek};

/// The beginning of the values of secrets. No command of a workload contains it.
pub const KNOWN: &str = "kn0wn-secret-7f3a91";
/// Text that a test writes to disks and logs, to show that the search reads them.
pub const CONTROL: &str = "c0ntrol-text-52be04";
/// Bytes that are searched at once.
const CHUNK: usize = 1 << 20;
/// These folders show the state of the kernel and the memory of processes. They store no files.
const KERNEL: [&str; 2] = ["/proc", "/sys"];

/// Whether a file contains these bytes, which are at least two. Holes are skipped, because disks of VMs are
/// mostly that.
pub fn contains(path: &Path, wanted: &[u8]) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let (mut buffer, mut from) = (vec![0; CHUNK + wanted.len()], 0);
    while let Ok(at) = lseek(&file, from, Whence::SeekData) {
        let count = file.read_at(&mut buffer, at.try_into().unwrap()).unwrap();
        let mut rest = &buffer[..count];
        // Comparing at each position is too slow on an emulated host.
        while rest.skip_until(wanted[0]).unwrap() > 0 {
            if rest.starts_with(&wanted[1..]) {
                return true;
            }
        }
        from = at + i64::try_from(CHUNK).unwrap();
    }
    false
}

/// The files below a folder that have changed since this time. That leaves out older images and kernels.
/// File systems that are mounted below the folder are included, except `/proc` and `/sys`.
pub fn changed_files(folder: &Path, since: SystemTime) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(data) = entry.metadata() else { continue };
        if data.is_dir() && !KERNEL.iter().any(|kernel| entry.path() == Path::new(kernel)) {
            found.extend(changed_files(&entry.path(), since));
        } else if data.is_file() && data.modified().unwrap() >= since {
            found.push(entry.path());
        }
    }
    found
}

/// Checks that no file below these folders has got [`KNOWN`] since the file `mark` was created. Returns the
/// files that have got [`CONTROL`].
pub fn assert_no_secret(folders: &[PathBuf], mark: &Path) -> Vec<PathBuf> {
    let since = fs::metadata(mark).unwrap().modified().unwrap();
    let mut files: Vec<PathBuf> = folders.iter().flat_map(|folder| changed_files(folder, since)).collect();
    let leaks: Vec<&PathBuf> = files.iter().filter(|file| contains(file, KNOWN.as_bytes())).collect();
    assert!(leaks.is_empty(), "these files contain the secret: {leaks:#?}");
    files.retain(|file| contains(file, CONTROL.as_bytes()));
    files
}
