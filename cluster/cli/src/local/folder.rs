//! A folder of this computer that a new VM gets a copy of.

use std::path::{Component, Path, PathBuf};

use crate::error::CliError;

/// A folder or file of this computer, and where the guest gets its copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder {
    /// Here.
    pub from: PathBuf,
    /// Absolute path in the guest.
    pub to: String,
    /// The guest cannot write to it.
    pub read_only: bool,
}

/// Whether the first part of a `-v` names a path of this computer and not a volume.
pub fn is_path(source: &str) -> bool {
    source.starts_with(['/', '.', '~'])
}

impl Folder {
    /// Checks both paths.
    ///
    /// # Errors
    /// There is nothing at `from`, or `to` is not the absolute path of something below `/`.
    pub fn new(from: &str, to: &str, read_only: bool) -> Result<Self, CliError> {
        let mut names = Path::new(to).components().skip(1).peekable();
        let is_below = names.peek().is_some() && names.all(|name| matches!(name, Component::Normal(_)));
        if !to.starts_with('/') || !is_below {
            return Err(CliError::Usage {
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
        match std::fs::metadata(&from) {
            Ok(_) => Ok(Self { from, to: to.into(), read_only }),
            Err(source) => Err(CliError::Local {
                what: format!("cannot copy {} into the VM", from.display()),
                source,
                suggestion: Some("create it, or name a volume: -v NAME:/PATH".into()),
            }),
        }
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
            assert_eq!(Folder::new("/tmp", to, false).unwrap_err().code(), 2, "{to:?}");
        }
        let missing = Folder::new("./does-not-exist", "/srv", false).unwrap_err();
        assert!(missing.code() == 3 && missing.to_text().contains("-v NAME:/PATH"), "{}", missing.to_text());
    }
}
