//! Programs that other users may run.
//!
//! netd and node run as users of their own. They reach no program in a home folder that is closed to others,
//! where `cargo install` puts them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::error::CliError;

/// The program itself if all users may run it, otherwise a copy in `folder`.
pub fn shared(program: PathBuf, folder: &Path) -> Result<PathBuf, CliError> {
    let Some(name) = program.file_name().filter(|_| !all_may_run(&program)) else { return Ok(program) };
    let copy = folder.join(name);
    // Replace the old file by a new one: a VMM that still runs may use it.
    let new = copy.with_extension("new");
    let make = || {
        fs::create_dir_all(folder)?;
        fs::set_permissions(folder, Permissions::from_mode(0o755))?;
        fs::copy(&program, &new)?;
        fs::set_permissions(&new, Permissions::from_mode(0o755))?;
        fs::rename(&new, &copy)
    };
    make().map_err(|e| {
        CliError::local(format!("cannot copy {} to {}", program.display(), copy.display()), e)
    })?;
    Ok(copy)
}

/// Whether the permissions let everybody read and run the program and enter the folders above it.
fn all_may_run(program: &Path) -> bool {
    let Ok(path) = program.canonicalize() else { return false };
    let allows =
        |path: &Path, bits: u32| fs::metadata(path).is_ok_and(|m| m.permissions().mode() & bits == bits);
    allows(&path, 0o005) && path.ancestors().skip(1).all(|folder| allows(folder, 0o001))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_in_a_private_folder_is_copied_to_a_readable_one() {
        let base = tempfile::tempdir().unwrap();
        fs::set_permissions(&base, Permissions::from_mode(0o755)).unwrap();
        let (home, open) = (base.path().join("home"), base.path().join("bin"));
        fs::create_dir(&home).unwrap();
        let program = home.join("blixard-node");
        fs::write(&program, "text").unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();

        assert_eq!(shared(program.clone(), &open).unwrap(), program, "everybody may run it");
        fs::set_permissions(&home, Permissions::from_mode(0o700)).unwrap();
        let copy = shared(program, &open).unwrap();
        assert_eq!(copy, open.join("blixard-node"));
        assert!(all_may_run(&copy));
        assert_eq!(fs::read(&copy).unwrap(), b"text");
    }
}
