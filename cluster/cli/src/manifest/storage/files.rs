//! Finds the files of this computer that services get copies of.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use blixard_api::application_spec::{CopiedFiles, FILES};
use sha2::{Digest, Sha256};

use crate::error::CliError;
use crate::local::folder::Folder;
use crate::manifest::wanted::{Service, Wanted};

/// Finds the files of all services and jobs. Relative paths start from `base`.
///
/// # Errors
/// One is missing or cannot be read.
pub fn complete(wanted: &mut Wanted, base: &Path, is_compose: bool) -> Result<(), CliError> {
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        if is_compose {
            wanted.warnings.extend(leave_out_missing(service, base));
        }
        find_files(service, base)?;
    }
    Ok(())
}

/// Leaves out folders that do not exist. Docker creates them empty, for data that the service writes.
fn leave_out_missing(service: &mut Service, base: &Path) -> Vec<String> {
    let exists = |files: &CopiedFiles| {
        files.read_only || files.from.starts_with('~') || base.join(&files.from).exists()
    };
    let (present, missing): (Vec<CopiedFiles>, Vec<CopiedFiles>) =
        std::mem::take(&mut service.files).into_iter().partition(exists);
    service.files = present;
    let note = |files: CopiedFiles| {
        format!(
            "line {}: services.{}.volumes: {} does not exist; the VM's own disk keeps {}",
            service.line, service.name, files.from, files.to
        )
    };
    missing.into_iter().map(note).collect()
}

/// Finds the files that a service gets copies of, and their digest.
///
/// # Errors
/// One is missing or cannot be read.
pub fn find_files(service: &mut Service, base: &Path) -> Result<(), CliError> {
    if service.files.is_empty() {
        return Ok(());
    }
    let mut hasher = Sha256::new();
    for files in &service.base.files {
        let from = if files.from.starts_with('~') {
            files.from.clone()
        } else {
            base.join(files.from.trim_start_matches("./")).to_string_lossy().into_owned()
        };
        let folder = Folder::new(&from, &files.to, files.read_only)?;
        hasher.update(format!("{}\0{}\0", files.to, files.read_only));
        add(&folder.from, &mut hasher, true)
            .map_err(|error| CliError::local(format!("cannot read {}", folder.from.display()), error))?;
        service.folders.push(folder);
    }
    let digest: String = hasher.finalize().iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    service.spec.labels.insert(FILES.into(), digest);
    Ok(())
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
    } else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is neither a file nor a folder"));
    }
    Ok(())
}

/// Finds the files that a service was applied with. Others of the same name do not count: this may be another
/// folder. VMs that exist have their copies.
pub fn find_again(service: &mut Service, base: &Path) {
    let labels = service.spec.labels.clone();
    let is_found = find_files(service, base).is_ok();
    if !is_found || service.spec.labels != labels {
        service.spec.labels = labels;
        service.folders.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::own;
    use crate::manifest::tree::yaml;

    #[test]
    fn only_the_files_that_were_applied_are_copied_into_new_vms() {
        let folder = tempfile::tempdir().unwrap();
        let write = |text: &str| std::fs::write(folder.path().join("site.conf"), text).unwrap();
        let text = "name: shop\nvms: {web: {image: nginx, volumes: ['./site.conf:/etc/site.conf']}}";
        let mut service = own::read(&yaml(text).unwrap(), None, &|_| None).unwrap().services.remove(0);
        write("one");
        find_files(&mut service, folder.path()).unwrap();
        service.folders.clear();
        let found = |service: &Service| {
            let mut again = service.clone();
            find_again(&mut again, folder.path());
            assert_eq!(again.spec.labels, service.spec.labels);
            again.folders.len()
        };
        assert_eq!(found(&service), 1);
        write("two");
        assert_eq!(found(&service), 0);
        std::fs::remove_file(folder.path().join("site.conf")).unwrap();
        assert_eq!(found(&service), 0);
    }
}
