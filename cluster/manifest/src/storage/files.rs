//! Finds the files of this computer that services and jobs get.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use blixard_api::application_spec::CopiedFiles;
use blixard_api::attachments::DiskCopy;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::folder_volumes::absolute;
use crate::error::ManifestError;
use crate::local::folder::Folder;
use crate::local::host_paths;
use crate::tree::{Problem, problem};
use crate::wanted::{ComposeService, Wanted};

/// Finds the files of all services and jobs, and checks their mounts. Relative paths start from `base`.
///
/// # Errors
/// A file is missing, or a mount is not possible.
pub fn complete(wanted: &mut Wanted, base: &Path, is_compose: bool) -> Result<(), ManifestError> {
    if wanted.together && !is_compose {
        // The cluster has stored it, with its final mounts.
        return Ok(());
    }
    wanted.base = Some(base.to_owned());
    for service in wanted.services.iter_mut().chain(&mut wanted.declared).filter(|_| is_compose) {
        judge_host_paths(service, base);
    }
    let all = wanted.services.iter().chain(&wanted.jobs);
    Problem::check(all.flat_map(problems)).map_err(|all| wanted.notes.error(&all))?;
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        let found = service.each_file().map(|(files, details)| match &details.content {
            Some(text) => Folder::inline(text.clone().into_bytes(), &files.to),
            None => {
                let is_optional = is_compose || !(files.read_only || details.asks_copy);
                folder_of(files, base, details.must_exist || !is_optional)
            }
        });
        service.folders = found.collect::<Result<_, _>>()?;
    }
    Ok(())
}

/// Refuses the system paths of this computer, apart from settings such as its time zone.
pub(crate) fn judge_host_paths(service: &mut ComposeService, base: &Path) {
    for files in &service.base.files {
        let path = absolute(&files.from, base);
        let Some(details) = service.details.get_mut(&files.to).filter(|it| !it.is_copy) else { continue };
        details.is_copy = host_paths::is_setting(&path);
        // The client refuses logs later, unless it can share them.
        let why = host_paths::refusal(&path).filter(|why| *why != host_paths::LOGS);
        let refusal = why.map(|why| format!("volumes: {:?}: {why}", files.from));
        service.refusals.extend(refusal.map(|text| (details.line, text)));
    }
}

/// The refusals of a service, and the mounts that the node would refuse.
fn problems(service: &ComposeService) -> Vec<Problem> {
    let mut all = service.attachments.clone();
    all.copies.extend(service.each_file().map(|(files, details)| DiskCopy {
        path: files.to.clone(),
        mode: details.mode,
        ..DiskCopy::default()
    }));
    let of_mount = |(_, text)| problem(service.line, format!("{}: {text}", service.name));
    service.problems().chain(all.check_mounts().into_iter().map(of_mount)).collect()
}

pub(super) fn folder_of(files: &CopiedFiles, base: &Path, must_exist: bool) -> Result<Folder, ManifestError> {
    let CopiedFiles { from, to, read_only } = files;
    let from = if from.starts_with('~') { from.into() } else { base.join(from.trim_start_matches("./")) };
    let from = from.to_string_lossy();
    if must_exist { Folder::new(&from, to, *read_only) } else { Folder::optional(&from, to, *read_only) }
}

/// Identifies the folders and shares of a service. VMs store it, so its value must not change.
///
/// # Errors
/// A file cannot be read.
pub fn content_digest(service: &ComposeService) -> Result<String, ManifestError> {
    let mut hasher = Sha256::new();
    for folder in &service.folders {
        hasher.update(format!("{}\0{}\0", folder.to, folder.read_only));
        add(&folder.from, &mut hasher, true)
            .map_err(|error| ManifestError::local(format!("cannot read {}", folder.from.display()), error))?;
    }
    for share in &service.attachments.shares {
        // An offer gets its id later.
        hasher.update(match share.offered_path() {
            Some(from) => short_digest(&(from, &share.path, share.read_only)),
            None => short_digest(share),
        });
    }
    Ok(shortened(hasher))
}

/// A digest that fits into a label.
pub fn short_digest(value: &impl Serialize) -> String {
    shortened(Sha256::new_with_prefix(serde_json::to_vec(value).unwrap_or_default()))
}

fn shortened(hasher: Sha256) -> String {
    blixard_util::hex::of(hasher.finalize().get(..16).unwrap_or_default())
}

/// Adds names and content of a file or folder to a digest.
fn add(path: &Path, hasher: &mut Sha256, follow: bool) -> io::Result<()> {
    let metadata = if follow { std::fs::metadata(path)? } else { std::fs::symlink_metadata(path)? };
    if metadata.is_symlink() {
        hasher.update(std::fs::read_link(path)?.as_os_str().as_encoded_bytes());
    } else if metadata.is_dir() {
        let mut entries = std::fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(std::fs::DirEntry::file_name);
        hasher.update(entries.len().to_le_bytes());
        for entry in entries {
            hasher.update(entry.file_name().as_encoded_bytes());
            hasher.update([0]);
            add(&entry.path(), hasher, false)?;
        }
    } else if metadata.is_file() {
        hasher.update(metadata.len().to_le_bytes());
        let mut file = File::open(path)?;
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = file.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            hasher.update(buffer.get(..read).unwrap_or_default());
        }
    }
    Ok(())
}
