//! Writes the files of the root as a tar for `blixard commit`, in the program that copies files.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use blixard_copy::CopyError;
use blixard_copy::pack::{Source, pack_selected};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::{cloud_init, conventions, names};

/// A folder that each root has.
const MOUNT_POINT: &str = "/sys";
/// The times of files lag behind the clock by less than this.
const TICK: Duration = Duration::from_millis(20);

/// Writes what is on the image and on the VM's disk, without mounts and without the files that init creates.
///
/// # Errors
/// The kernel refuses a mount, or see [`blixard_copy::pack::pack`].
pub fn send(out: impl Write) -> Result<(), CopyError> {
    let entered = enter_bare_root().map_err(io::Error::from);
    entered.map_err(|source| CopyError { what: "cannot mount the root again".into(), source })?;
    pack_selected(&Source::new(Path::new("."), false), &|path| !is_generated(path), out)
}

/// Like [`send`], for a workload that runs.
///
/// # Errors
/// Also if a file has changed meanwhile, because the files may then be from different moments.
pub fn send_still(out: impl Write) -> Result<(), CopyError> {
    let Some(path) = changed_during(Path::new("."), || send(out))? else { return Ok(()) };
    let why = "stop the VM first, or accept files from different moments with --no-pause";
    Err(CopyError {
        what: format!("/{} has changed meanwhile", path.display()),
        source: io::Error::other(why),
    })
}

/// A file or folder below `top` that has changed since `work` began.
fn changed_during<E>(top: &Path, work: impl FnOnce() -> Result<(), E>) -> Result<Option<PathBuf>, E> {
    let begin = SystemTime::now();
    std::thread::sleep(TICK);
    work()?;
    let mut paths = vec![PathBuf::new()];
    while let Some(path) = paths.pop() {
        // What has vanished has changed its folder.
        let Ok(found) = top.join(&path).symlink_metadata() else { continue };
        let (seconds, nanos) = (found.ctime().try_into(), found.ctime_nsec().try_into());
        let time =
            SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0)));
        // An image may have times in the future.
        if time.is_some_and(|time| (begin..=SystemTime::now()).contains(&time)) {
            return Ok(Some(path));
        }
        if found.is_dir() {
            let entries = top.join(&path).read_dir().into_iter().flatten().flatten();
            paths.extend(entries.map(|entry| path.join(entry.file_name())).filter(|it| !is_generated(it)));
        }
    }
    Ok(None)
}

/// A bind mount that is not recursive shows what the image has below volumes and other mounts.
fn enter_bare_root() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    mount(Some("/"), MOUNT_POINT, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    nix::unistd::chdir(MOUNT_POINT)
}

/// Whether init creates the file at this relative path for each VM.
fn is_generated(path: &Path) -> bool {
    let others = [conventions::MARK, cloud_init::CHOICE.0, cloud_init::SEED];
    names::FILES.iter().chain(&others).any(|own| path == Path::new(own.trim_start_matches('/')))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_change_while_the_files_are_read_is_found() {
        let top = tempfile::tempdir().unwrap();
        let [folder, file, hosts] = ["etc", "etc/rows", "etc/hosts"].map(|path| top.path().join(path));
        fs::create_dir(folder).unwrap();
        fs::write(&file, "old").and_then(|()| fs::write(&hosts, "old")).unwrap();
        assert_eq!(changed_during(top.path(), || fs::write(&hosts, "new")).unwrap(), None);
        assert_eq!(changed_during(top.path(), || fs::write(&file, "new")).unwrap(), Some("etc/rows".into()));
        assert_eq!(changed_during(top.path(), || fs::remove_file(&file)).unwrap(), Some("etc".into()));
    }
}
