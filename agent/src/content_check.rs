//! Compares stored content with its digest from time to time. Disks lose bits, and every VM of an image reads
//! the same file.
//!
//! This happens in the background, so that no start of a VM waits for it. Damaged content is removed and
//! reported as missing, and the node sends another copy. VMs that run keep the damaged file open until they
//! end.
//!
//! Only a wrong digest proves damage, so an error never removes a file:
//! * Content that is gone, or that the disk cannot read, is reported as missing. The next agent finds a file
//!   that is still there, and checks it again.
//! * Other errors, such as `EMFILE` and `EACCES`, say nothing about the content. It stays in use, the host
//!   reports the error, and the check is repeated soon.

use std::fs::File;
use std::io::{self, Read};
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::{BlobRef, Digest};
use sha2::{Digest as _, Sha256};

use crate::host::Host;
use crate::store::StoreError;

/// How long content counts as intact after a check.
const CHECKED_TIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Pause before the first check. All content is due when the agent starts, and after a boot the host's VMs
/// need the disk and the processors first.
const FIRST_PAUSE: Duration = Duration::from_secs(120);
/// Pause when there is nothing to check.
const IDLE_PAUSE: Duration = Duration::from_secs(600);
/// How long a check that has failed waits for its next try.
const RETRY_PAUSE: Duration = Duration::from_secs(600);
/// Bytes that are read at once, and the pause after that: 16 MiB a second.
const CHUNK: usize = 1 << 20;
const CHUNK_PAUSE: Duration = Duration::from_millis(64);
/// How long damage stays among the problems of the host.
const SHOWN_TIME: Duration = Duration::from_secs(24 * 3600);

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The content is damaged, gone or unreadable, and counts as missing now.
    Lost,
    Intact,
    /// The check says nothing about the content.
    Unknown,
}

/// Checks the content of this host until the agent ends.
pub fn run(host: &Host) -> ! {
    thread::sleep(FIRST_PAUSE);
    let mut damaged_at = None;
    loop {
        match check_next(host, Instant::now()) {
            Some(Outcome::Intact | Outcome::Unknown) => {}
            Some(Outcome::Lost) => damaged_at = Some(Instant::now()),
            None => thread::sleep(IDLE_PAUSE),
        }
        if damaged_at.is_some_and(|at: Instant| at.elapsed() > SHOWN_TIME) {
            damaged_at = None;
            host.problem("content", None);
        }
    }
}

/// Checks the content whose last check is the longest ago. Returns `None` if no check is due.
fn check_next(host: &Host, now: Instant) -> Option<Outcome> {
    let outcome = host.store.unchecked_for(CHECKED_TIME, now).map(|blob| check(host, &blob, now));
    if !host.store.has_postponed() {
        host.problem("content check", None);
    }
    outcome
}

fn check(host: &Host, blob: &BlobRef, now: Instant) -> Outcome {
    let (state, digest) = (host.config.state.display(), &blob.digest);
    let text = match is_intact(host, blob) {
        Ok(intact) => {
            if let Err(error) = host.store.checked(digest, intact, now) {
                tracing::warn!(%digest, error = crate::error::sentence(&error), "damaged content stays");
            }
            if intact {
                return Outcome::Intact;
            }
            format!(
                "the disk of {state} has damaged an image or kernel ({digest}). It was removed, and the node \
                 fetches it from another node. If there is none, pull or import it again. VMs that use it \
                 read damaged files until they are restarted. Check the disk"
            )
        }
        Err(error) if is_loss(&error) => {
            if !host.store.forget(digest, now) {
                return Outcome::Unknown;
            }
            format!(
                "cannot read an image or kernel ({digest}) in {state}: {error}. The node fetches it from \
                 another node. If there is none, pull or import it again, or restart the agent when the \
                 file is readable again. Check the disk"
            )
        }
        Err(error) => {
            host.store.postpone(digest, now + RETRY_PAUSE);
            let text = format!(
                "cannot check an image or kernel ({digest}) in {state}: {error}. It stays in use, and the \
                 agent tries again"
            );
            host.problem("content check", Some(text));
            return Outcome::Unknown;
        }
    };
    host.problem("content", Some(text));
    host.content_changed();
    Outcome::Lost
}

/// Whether the error means that the file is gone or that the disk cannot read it.
fn is_loss(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EIO))
}

fn is_intact(host: &Host, blob: &BlobRef) -> io::Result<bool> {
    let opened = host.store.open_blob(blob).map_err(|error| match error {
        StoreError::Io { source, .. } => source,
        other => io::Error::other(other),
    });
    let mut file = File::from(opened?);
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; CHUNK]);
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok(Digest::from_bytes(hash.finalize().into()) == blob.digest),
            Ok(read) => hash.update(buffer.get(..read).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        thread::sleep(CHUNK_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::PathBuf;

    use super::Outcome::{Intact, Lost, Unknown};
    use super::*;
    use crate::host::tests::host;

    fn check_now(host: &Host) -> Option<Outcome> {
        check_next(host, Instant::now())
    }

    /// Stores content. Returns it, its file, and a time at which its check is due.
    fn stored(host: &Host) -> (BlobRef, PathBuf, Instant) {
        let blob = BlobRef { digest: Digest::from_bytes(Sha256::digest(b"good").into()), size_bytes: 4 };
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"good").unwrap();
        host.store.put(&blob, file.into()).unwrap();
        let path = host.config.state.join("blobs").join(blob.digest.hex());
        (blob, path, Instant::now() + CHECKED_TIME)
    }

    fn is_reported(host: &Host, blob: &BlobRef) -> bool {
        let problems = host.report_after(0, 0, Instant::now()).problems;
        problems.iter().any(|text| text.contains(&blob.digest.to_string()))
    }

    #[test]
    fn content_whose_file_is_gone_is_reported_and_fetched_again() {
        let folder = tempfile::tempdir().unwrap();
        let host = host(folder.path());
        let (blob, path, due) = stored(&host);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(check_next(&host, due), Some(Lost));
        assert!(!host.store.has(&blob) && is_reported(&host, &blob));
        let before = Instant::now();
        stored(&host);
        assert!(!host.store.forget(&blob.digest, before), "an earlier check does not affect the new copy");
        assert!(host.store.has(&blob) && path.exists());
    }

    #[test]
    fn content_that_cannot_be_opened_stays_and_is_reported_until_a_later_check_works() {
        let folder = tempfile::tempdir().unwrap();
        let host = host(folder.path());
        let (blob, path, due) = stored(&host);
        // Root can open a file of any mode, but not a link to itself.
        let aside = folder.path().join("aside");
        std::fs::rename(&path, &aside).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert_eq!([check_next(&host, due), check_next(&host, due)], [Some(Unknown), None]);
        assert!(host.store.has(&blob) && path.is_symlink() && is_reported(&host, &blob));
        std::fs::rename(&aside, &path).unwrap();
        assert_eq!(check_next(&host, due + RETRY_PAUSE), Some(Intact));
        assert!(!is_reported(&host, &blob));
    }

    #[test]
    fn a_lack_of_descriptors_memory_or_rights_is_no_loss_of_content() {
        for errno in [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EACCES] {
            assert!(!is_loss(&io::Error::from_raw_os_error(errno)), "{errno}");
        }
    }

    #[test]
    fn content_that_the_disk_has_damaged_is_reported_and_fetched_again() {
        let folder = tempfile::tempdir().unwrap();
        let blobs = [b"good", b"rots"].map(|content| {
            let digest = Digest::from_bytes(Sha256::digest(content).into());
            (BlobRef { digest, size_bytes: 4 }, content)
        });
        let put = |host: &Host| {
            for (blob, content) in &blobs {
                let mut file = tempfile::tempfile().unwrap();
                file.write_all(*content).unwrap();
                host.store.put(blob, file.into()).unwrap();
            }
        };
        let first = host(folder.path());
        put(&first);
        assert_eq!(check_now(&first), None, "it was checked when it came");
        drop(first);
        let rotten = folder.path().join("state/blobs").join(blobs[1].0.digest.hex());
        std::fs::remove_file(&rotten).unwrap();
        std::fs::write(&rotten, b"rotz").unwrap();

        let host = host(folder.path());
        let mut found = [check_now(&host), check_now(&host)];
        found.sort();
        assert_eq!((found, check_now(&host)), ([Some(Lost), Some(Intact)], None));
        assert_eq!(blobs.map(|(blob, _)| host.store.has(&blob)), [true, false]);
        let problems = host.report_after(0, 0, Instant::now()).problems;
        assert!(problems.iter().any(|text| text.contains(&blobs[1].0.digest.to_string())), "{problems:?}");
        put(&host);
        assert!(host.store.has(&blobs[1].0));
    }

    #[test]
    fn content_counts_as_missing_after_an_error_of_the_disk_but_not_after_other_errors() {
        // Nothing is mapped at address 0, so reading fails as with a broken disk.
        let broken = "/proc/self/mem";
        let read = File::open(broken).and_then(|mut file| file.read(&mut [0]));
        if read.err().and_then(|error| error.raw_os_error()) != Some(libc::EIO) {
            blixard_needs::missing(&format!("an I/O error from reading {broken}"));
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let [damaged, other] = [1, 2].map(|byte| Digest::from_bytes([byte; 32]));
        let blobs = folder.path().join("state/blobs");
        std::fs::create_dir_all(blobs.join(other.hex())).unwrap();
        std::os::unix::fs::symlink(broken, blobs.join(damaged.hex())).unwrap();
        let host = host(folder.path());
        assert_eq!([check_now(&host), check_now(&host), check_now(&host)], [Some(Lost), Some(Unknown), None]);
        assert_eq!(host.store.list().iter().map(|blob| blob.digest).collect::<Vec<_>>(), [other]);
        assert!(blobs.join(damaged.hex()).is_symlink(), "the disk may work again later");
    }
}
