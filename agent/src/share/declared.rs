//! Finds the shares that the operator has declared. Plans name shares, never their paths.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use blixard_vmm_api::share::{SHARES_MAX, Share, Sharing};

use crate::config::Config;
use crate::durable;

/// Largest declaration in bytes.
const FILE_BYTES_MAX: usize = 8192;

/// What this host can share now, and what is wrong with the declarations that are left out.
pub fn read(config: &Config) -> (Sharing, Vec<String>) {
    let entries = fs::read_dir(&config.shares).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> =
        entries.filter(|path| path.extension().is_some_and(|end| end == "json")).collect();
    files.sort_by(|one, other| one.file_stem().cmp(&other.file_stem()));
    let (mut shares, mut problems) = (Vec::new(), Vec::new());
    for file in files.iter().take(SHARES_MAX) {
        match read_one(file) {
            Ok(share) => shares.push(share),
            Err(problem) => problems.push(format!("{} is ignored: {problem}", file.display())),
        }
    }
    (Sharing { has_virtiofsd: config.fs.is_file(), shares }, problems)
}

fn read_one(file: &Path) -> Result<Share, String> {
    let is_roots = |path| fs::metadata(path).is_ok_and(|data| data.uid() == 0 && data.mode() & 0o022 == 0);
    if !file.ancestors().take(2).all(is_roots) {
        return Err("another user than root can change it or its folder".into());
    }
    let text = durable::read_bounded(file, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
    let share: Share =
        serde_json::from_slice(&text.unwrap_or_default()).map_err(|error| error.to_string())?;
    if file.file_stem().is_none_or(|stem| stem != share.name.as_str()) || !share.path.starts_with('/') {
        return Err("it needs the name of its file, and an absolute path".into());
    }
    Ok(share)
}
