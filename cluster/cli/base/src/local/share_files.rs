//! The files that declare the shares of this host. Only root writes them, and the agent reads them.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use blixard_vmm_api::share::Share;

use crate::error::CliError;

fn file(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}.json"))
}

/// The share with this name, if it is declared.
pub fn read(folder: &Path, name: &str) -> Option<Share> {
    serde_json::from_slice(&fs::read(file(folder, name)).ok()?).ok()
}

/// Declares a share. The agent never sees half a file.
pub fn write(folder: &Path, share: &Share) -> Result<(), CliError> {
    let path = file(folder, &share.name);
    let write = || -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
        blixard_util::file::replace(&path, 0o644, (serde_json::to_string_pretty(share)? + "\n").as_bytes())
    };
    write().map_err(|error| CliError::local(format!("cannot write {}", path.display()), error))
}

/// Removes a declaration.
pub fn remove(folder: &Path, name: &str) -> Result<(), CliError> {
    let removed = fs::remove_file(file(folder, name)).and_then(|()| File::open(folder)?.sync_all());
    removed.map_err(|source| CliError::Local {
        what: format!("cannot remove the share {name} of this host"),
        source,
        suggestion: Some("blixard share ls shows the node of each share".into()),
    })
}
