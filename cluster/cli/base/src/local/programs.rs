//! Finds the other programs of Blixard.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::CliError;

/// Further folders for programs that users do not start themselves.
const LIBEXEC: [&str; 2] = ["/usr/libexec/blixard", "/usr/lib/blixard"];

/// Finds a program: in `folder` if given, otherwise beside this program, in its `../libexec/blixard`, in
/// `LIBEXEC` and in PATH.
pub fn find(folder: Option<&Path>, name: &str) -> Result<PathBuf, CliError> {
    let candidates: Vec<PathBuf> = match folder {
        Some(folder) => vec![folder.join(name)],
        None => {
            let own = std::env::current_exe().and_then(std::fs::canonicalize).unwrap_or_default();
            let beside = own.parent().unwrap_or(Path::new("/"));
            [beside.join(name), beside.join("../libexec/blixard").join(name)]
                .into_iter()
                .chain(LIBEXEC.iter().map(|l| Path::new(l).join(name)))
                .chain(
                    which::which_all_global(name).into_iter().flatten().filter(|found| found.is_absolute()),
                )
                .collect()
        }
    };
    candidates.into_iter().find(|c| c.is_file()).ok_or_else(|| {
        let place = folder
            .map_or("beside this program, in libexec or in PATH".into(), |f| format!("in {}", f.display()));
        let suggestion = if name.starts_with("blixard-") {
            "install all programs of Blixard in one folder, as its README says, or name theirs with --bin-dir"
        } else {
            "install it; setpriv is part of the package util-linux"
        };
        CliError::Local {
            what: format!("cannot find the program {name} {place}"),
            source: io::ErrorKind::NotFound.into(),
            suggestion: Some(suggestion.into()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_folder_is_the_only_one_that_is_searched() {
        let folder = tempfile::tempdir().unwrap();
        assert!(find(Some(folder.path()), "sh").is_err());
        std::fs::write(folder.path().join("sh"), "").unwrap();
        assert_eq!(find(Some(folder.path()), "sh").unwrap(), folder.path().join("sh"));
        assert!(find(None, "sh").is_ok(), "found in PATH");
    }

    #[test]
    fn a_missing_blixard_program_is_reported_with_how_to_install_it() {
        let text = find(None, "blixard-nowhere").unwrap_err().to_text();
        assert!(text.contains("README") && text.contains("--bin-dir"), "{text}");
    }
}
