//! Decides for each path of this computer whether a VM shares it or gets a copy.

use std::path::Path;

use blixard_api::attachments::Attachments;
use blixard_api::vm::CreateVm;

use super::context::Context;
use super::shares::Sharing;
use super::support::{Lack, lacking};
use crate::error::{CliError, code};
use crate::local::folder::Folder;
use crate::local::host_paths::{LOGS, refusal};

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

/// Like [`attach`] for a new VM. With an older cluster or kernel, it gets the form of version 0.1.0.
pub async fn attach_to_new(
    context: &Context,
    folders: Vec<Folder>,
    request: &mut CreateVm,
    is_brief: bool,
) -> Result<Vec<Folder>, CliError> {
    let attached = &mut request.attachments;
    let has_no_copy = attached.mounts.iter().any(|mount| mount.no_copy);
    let needs_new =
        !attached.own_mounts().is_empty() || attached.mounts.iter().any(|it| it.subpath.is_some());
    if folders.is_empty() && !has_no_copy && !needs_new {
        return Ok(folders);
    }
    let Some(lack) = lacking(context, &request.spec.image, request.spec.kernel.as_deref()).await? else {
        return attach(context, folders, attached, is_brief).await;
    };
    if needs_new {
        return Err(too_old(lack, "a VM can mount only whole volumes"));
    }
    for folder in &folders {
        check(folder, is_brief)?;
        folder.require()?;
        let overlaps =
            |path: &str| Path::new(path).starts_with(&folder.to) || Path::new(&folder.to).starts_with(path);
        for mount in attached.mounts.iter().filter(|it| it.path != "/" && overlaps(&it.path)) {
            // A volume inside the folder is harmed only by files that the folder has there.
            let inner = Path::new(&mount.path).strip_prefix(&folder.to).map(|it| folder.from.join(it));
            if mount.path == folder.to || inner.ok().is_none_or(|inner| inner.exists()) {
                return Err(too_old(
                    lack,
                    &format!("the copy at {} would change the volume {:?}", folder.to, mount.volume),
                ));
            }
        }
    }
    attached.mounts.iter_mut().for_each(|mount| mount.no_copy = false);
    request.spec.awaits_files |= !folders.is_empty();
    let lost =
        folders.iter().any(|it| !it.read_only).then_some("rm deletes what the VM writes to its copies");
    let effects: Vec<&str> = lost.into_iter().chain(has_no_copy.then_some("nocopy is left out")).collect();
    if !effects.is_empty() {
        context.note(&format!("{}, so {} ({})", lack.cause(), effects.join(", and "), lack.step()));
    }
    Ok(folders)
}

fn too_old(lack: Lack, effect: &str) -> CliError {
    CliError::Vm {
        message: format!("{}, so {effect}", lack.cause()),
        suggestion: lack.step().into(),
        code: code::CONFLICT,
    }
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
