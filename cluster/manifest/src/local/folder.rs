//! A folder of this computer that a VM shares, or gets a copy of.

use std::path::{Component, Path, PathBuf};

use blixard_api::attachments::DiskCopy;
use blixard_copy::delivery::Original;

use super::paths;
use crate::error::ManifestError;

/// A folder or file of this computer, and where the guest gets it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder {
    /// Here.
    pub from: PathBuf,
    /// Absolute path in the guest.
    pub to: String,
    /// The guest cannot write to it.
    pub read_only: bool,
    /// It is copied also if it could be shared.
    pub asks_copy: bool,
    /// The content of a file that exists only in memory.
    pub content: Option<Vec<u8>>,
}

/// Whether the first part of a `-v` names a path of this computer and not a volume.
pub fn is_path(source: &str) -> bool {
    source.starts_with(['/', '.', '~'])
}

/// An absolute path in a guest without `.`, `..` and needless slashes.
///
/// # Errors
/// It is not absolute.
pub fn clean(path: &str) -> Result<String, String> {
    if !path.starts_with('/') {
        return Err(format!("{path:?} is not an absolute path in the VM"));
    }
    Ok(paths::clean(Path::new(path)).to_string_lossy().into_owned())
}

impl Folder {
    /// Checks both paths.
    ///
    /// # Errors
    /// There is nothing at `from`, or `to` is not the absolute path of something below `/`.
    pub fn new(from: &str, to: &str, read_only: bool) -> Result<Self, ManifestError> {
        let folder = Self::optional(from, to, read_only)?;
        folder.require().map(|()| folder)
    }

    /// A read-only file with this content.
    pub fn inline(content: Vec<u8>, to: &str) -> Result<Self, ManifestError> {
        Ok(Self { content: Some(content), ..Self::optional("", to, true)? })
    }

    /// Like [`Self::new`], but a missing source stands for an empty folder.
    pub fn optional(from: &str, to: &str, read_only: bool) -> Result<Self, ManifestError> {
        let mut names = Path::new(to).components().skip(1).peekable();
        let is_below = names.peek().is_some() && names.all(|name| matches!(name, Component::Normal(_)));
        if !to.starts_with('/') || !is_below {
            return Err(ManifestError::Usage {
                message: format!("{to:?} is not the absolute path of a folder in the VM"),
                suggestion: "-v ./FOLDER:/PATH".into(),
            });
        }
        // A shell replaces `~` only at the beginning of a word.
        let home = std::env::var_os("HOME").filter(|_| from == "~" || from.starts_with("~/"));
        let from = match home {
            Some(home) => Path::new(&home).join(from.trim_start_matches(['~', '/'])),
            None => PathBuf::from(from),
        };
        Ok(Self { from, to: clean(to).unwrap_or_default(), read_only, asks_copy: false, content: None })
    }

    /// Refuses a source that does not exist.
    pub fn require(&self) -> Result<(), ManifestError> {
        std::fs::metadata(&self.from).map(drop).map_err(|source| ManifestError::Local {
            what: format!("cannot give {} to the VM", self.from.display()),
            source,
            suggestion: Some("create it, or name a volume: -v NAME:/PATH".into()),
        })
    }

    /// Whether the source is known not to exist.
    pub fn is_missing(&self) -> bool {
        self.content.is_none() && matches!(self.from.try_exists(), Ok(false))
    }

    /// Lists its files.
    pub fn original(&self) -> Result<Original, ManifestError> {
        if let Some(content) = &self.content {
            return Ok(Original::of_bytes(content.clone()));
        }
        Original::at(&self.from).map_err(|error| {
            let is_denied = error.source.kind() == std::io::ErrorKind::PermissionDenied;
            let suggestion = is_denied.then(|| "make it readable, or repeat the command with sudo".into());
            ManifestError::Local { what: error.what, source: error.source, suggestion }
        })
    }

    /// Identifies its files. `None` if it is missing.
    pub fn digest(&self) -> Result<Option<String>, ManifestError> {
        Ok(if self.is_missing() { None } else { Some(self.original()?.digest()) })
    }

    /// Its copy on the disk of a VM.
    pub fn on_disk(&self) -> Result<DiskCopy, ManifestError> {
        Ok(DiskCopy {
            path: self.to.clone(),
            read_only: self.read_only,
            digest: self.digest()?,
            ..DiskCopy::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_not_mistaken_for_volumes() {
        for path in ["./src", ".", "../x", "/srv", "~/site"] {
            assert!(is_path(path), "{path}");
        }
        assert!(!is_path("data") && !is_path("my.volume"));
    }

    #[test]
    fn a_folder_needs_a_source_that_exists_and_a_place_below_the_root() {
        let folder = Folder::new("/tmp", "/srv/app/", true).unwrap();
        assert_eq!((folder.from.as_path(), folder.read_only), (Path::new("/tmp"), true));
        for to in ["srv", "/", "", "/srv/../etc"] {
            assert!(matches!(Folder::new("/tmp", to, false), Err(ManifestError::Usage { .. })), "{to:?}");
        }
        let missing = Folder::new("./does-not-exist", "/srv", false).unwrap_err();
        let ManifestError::Local { source, suggestion, .. } = missing else { panic!("{missing}") };
        assert_eq!(source.kind(), std::io::ErrorKind::NotFound);
        assert!(suggestion.unwrap().contains("-v NAME:/PATH"));
    }
}
