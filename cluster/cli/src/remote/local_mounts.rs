//! Decides for each path of this computer whether a VM shares it or gets a copy.

use std::path::Path;

use blixard_api::attachments::Attachments;
use blixard_manifest::local::folder::Folder;
use blixard_manifest::local::host_paths::{LOGS, refusal};

use super::context::Context;
use super::shares::Sharing;
use crate::error::CliError;

/// Adds a share or a copy for each folder. Returns those whose files have to be sent. With `is_brief`,
/// the user waits for the end of the VM, so a copy of the system's logs serves it.
pub async fn attach(
    context: &Context,
    folders: Vec<Folder>,
    attachments: &mut Attachments,
    is_brief: bool,
) -> Result<Vec<Folder>, CliError> {
    if folders.is_empty() {
        return Ok(folders);
    }
    let (sharing, mut copied) = (Sharing::ask(context).await?, Vec::new());
    for folder in folders {
        if let Some(share) = sharing.locate(&folder.from, &folder.to, folder.read_only) {
            attachments.shares.push(share);
        } else {
            check(&folder, is_brief)?;
            attachments.copies.push(folder.on_disk()?);
            copied.push(folder);
        }
    }
    let writable: Vec<&Path> = copied.iter().filter(|it| !it.read_only).map(|it| it.from.as_path()).collect();
    if let Some(first) = writable.first() {
        let names: Vec<_> = writable.iter().map(|path| path.to_string_lossy()).collect();
        context.note(&sharing.copy_note(&names.join(", "), first));
    }
    copied.retain(|folder| !folder.is_missing());
    Ok(copied)
}

fn check(folder: &Folder, is_brief: bool) -> Result<(), CliError> {
    refusal(&folder.from).filter(|why| !(is_brief && *why == LOGS)).map_or(Ok(()), |why| {
        Err(CliError::Usage {
            message: format!("a VM cannot have {}: {why}", folder.from.display()),
            suggestion: "leave out this mount, or run this program on the host".into(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_brief_work_gets_a_copy_of_the_logs() {
        let accepts = |path, is_brief| check(&Folder::optional(path, "/in", true).unwrap(), is_brief).is_ok();
        assert!(accepts("/var/log/syslog", true));
        assert!(!accepts("/var/log/syslog", false) && !accepts("/proc", true));
    }
}
