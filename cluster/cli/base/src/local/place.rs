//! Recognises a path of this computer after it was renamed or moved. A copy is another place.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use sha2::{Digest, Sha256};

/// Computers that were installed from one image have the same inodes.
static COMPUTER: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let files = ["/etc/machine-id", "/proc/sys/kernel/hostname"];
    files
        .into_iter()
        .filter_map(|file| std::fs::read(file).ok())
        .find(|id| !id.is_empty())
        .unwrap_or_default()
});

/// A short word that identifies these bytes.
pub fn fingerprint(bytes: &[u8]) -> String {
    blixard_util::hex::of(&Sha256::digest(bytes)).chars().take(12).collect()
}

/// The number of the device is left out, because a reboot can change it.
fn identity(path: &Path) -> Option<String> {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::INO | StatxFlags::BTIME).ok()?;
    let birth = found.stx_btime;
    let text = if found.stx_mask & StatxFlags::BTIME.bits() != 0 && birth.tv_sec != 0 {
        format!("{} {} {}", found.stx_ino, birth.tv_sec, birth.tv_nsec)
    } else {
        // A new folder often gets the inode of a deleted one.
        format!("{} {}", found.stx_ino, path.display())
    };
    Some(fingerprint(&[COMPUTER.as_slice(), text.as_bytes()].concat()))
}

/// An absolute path, which need not exist, with the identities of folders around it.
pub struct Place {
    pub path: PathBuf,
    /// The innermost comes first. Each has the number of steps from the path up to it.
    marks: Vec<(usize, String)>,
}

impl Place {
    /// A path as it is now.
    pub fn of(path: &Path) -> Self {
        let marks = path.ancestors().enumerate().filter_map(|(up, folder)| Some((up, identity(folder)?)));
        Self { path: path.to_owned(), marks: marks.collect() }
    }

    /// Keeps only the identities of the innermost part and of `project`. A new checkout at the same path has
    /// the others too.
    pub fn narrowed(self, project: &Path) -> Self {
        let Self { path, mut marks } = self;
        let innermost = marks.first().map(|(up, _)| *up);
        marks.retain(|(up, _)| Some(*up) == innermost || path.ancestors().nth(*up) == Some(project));
        Self { path, marks }
    }

    /// Reads what `Display` has written.
    pub fn parse(text: &str) -> Option<Self> {
        let (marks, path) = text.split_once(':')?;
        let marks = marks.split(',').map(|mark| {
            let (up, id) = mark.split_once('-')?;
            Some((up.parse().ok()?, id.to_owned()))
        });
        Some(Self { path: path.into(), marks: marks.collect::<Option<_>>()? })
    }

    /// Its present path and whether it has moved, if it contains `other` or lies in it.
    pub fn meets(&self, other: &Self) -> Option<(PathBuf, bool)> {
        self.marks.iter().find_map(|(up, id)| {
            let earlier = self.path.ancestors().nth(*up)?;
            let stays = || identity(earlier).as_ref() == Some(id);
            let now = match other.marks.iter().find(|(_, known)| known == id) {
                Some((up, _)) => other.path.ancestors().nth(*up)?.join(self.path.strip_prefix(earlier).ok()?),
                None if self.path.starts_with(&other.path) && stays() => self.path.clone(),
                None => return None,
            };
            (now.starts_with(&other.path) || other.path.starts_with(&now)).then(|| (now, !stays()))
        })
    }
}

impl fmt::Display for Place {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let marks: Vec<String> = self.marks.iter().map(|(up, id)| format!("{up}-{id}")).collect();
        write!(out, "{}:{}", marks.join(","), self.path.to_string_lossy().replace(char::is_control, "?"))
    }
}
