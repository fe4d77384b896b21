//! Copies the folder of a member before this program first opens it, so that an operator can go back.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::state::feature_level;
use crate::{Consensus, ConsensusError, file_names};

/// The file with the level of the program that has last opened the folder. Older releases have none.
const MARK: &str = "format";
/// For how long the copy is kept, like the backups of the state. It has deleted secrets, and values that the
/// first release stored as plain text.
const KEPT: Duration = Duration::from_hours(7 * 24);

fn copy_of(folder: &Path) -> PathBuf {
    folder.with_extension("before-upgrade")
}

/// Copies the folder if an older program has last used it.
///
/// # Errors
/// [`ConsensusError::Copy`]. The folder is unchanged then.
pub(crate) fn keep(folder: &Path) -> Result<(), ConsensusError> {
    let level = fs::read_to_string(folder.join(MARK)).ok().and_then(|text| text.trim().parse::<u32>().ok());
    if level >= Some(feature_level()) {
        return Ok(());
    }
    let keep = || {
        if folder.join(file_names::STATE).exists() {
            replace_copy(folder)?;
        }
        crate::auth::identity::replace(&folder.join(MARK), &format!("{}\n", feature_level()))
            .map_err(io::Error::other)
    };
    keep().map_err(|source| ConsensusError::Copy { path: copy_of(folder), source })
}

fn replace_copy(folder: &Path) -> io::Result<()> {
    let (copy, next) = (copy_of(folder), folder.with_extension("copying"));
    remove(&next)?;
    fill(folder, &next, false).inspect_err(|_| drop(remove(&next)))?;
    remove(&copy)?;
    fs::rename(&next, &copy)?;
    folder.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())?;
    tracing::info!(copy = %copy.display(), "the files of the older version are kept for a week");
    Ok(())
}

/// The files in subfolders are those of the audit log. They can be large and only grow, so they are linked.
fn fill(from: &Path, to: &Path, links: bool) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            fill(&from, &to, true)?;
        } else if links {
            fs::hard_link(from, to)?;
        } else {
            fs::copy(from, &to)?;
            File::open(to)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Removes the copy of this folder a week after it was made, once the cluster has today's level.
pub async fn expire(consensus: &Consensus, folder: &Path) {
    let copy = copy_of(folder);
    while let Ok(made) = fs::metadata(&copy).and_then(|copy| copy.modified()) {
        let is_due = made.elapsed().is_ok_and(|age| age >= KEPT);
        if is_due
            && consensus.replica.state().feature_level() >= feature_level()
            && let Err(error) = remove(&copy)
        {
            tracing::warn!(%error, "cannot remove {}", copy.display());
        }
        tokio::time::sleep(Duration::from_hours(1)).await;
    }
}
