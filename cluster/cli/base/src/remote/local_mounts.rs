//! Decides for each path of this computer whether a VM shares it, gets a copy, or is refused.

use blixard_api::attachments::Attachments;
use blixard_api::endpoint;
use blixard_api::placement::{OnNodeLoss, Placement};
use blixard_manifest::local::folder::Folder;
use blixard_workflow::error::unless;

use super::context::Context;
use super::offers::Offers;
use super::shares::{Sharing, check_path};
use crate::error::CliError;

/// The VM that gets the folders.
pub struct Receiver<'a> {
    pub placement: &'a Placement,
    /// What was chosen for the loss of its node.
    pub on_node_loss: Option<OnNodeLoss>,
    /// Its node, if it has one already.
    pub node: Option<&'a String>,
    /// The user waits for its end, so a copy of the system's logs serves it.
    pub is_brief: bool,
    pub is_dry_run: bool,
}

/// Adds a share or a copy for each folder. Returns those whose files have to be sent.
pub async fn attach(
    context: &Context,
    folders: &[Folder],
    attachments: &mut Attachments,
    vm: Receiver<'_>,
) -> Result<Vec<Folder>, CliError> {
    let (mut sharing, mut nodes) = (Sharing::default(), Vec::from_iter(vm.node.cloned()));
    if folders.iter().any(|folder| !folder.asks_copy) {
        sharing = Sharing::ask(context).await?;
        for disk in attachments.disks() {
            let volume = context.client.call(endpoint::GetVolume.at((&context.project, &disk.volume))).await;
            let volume = unless(404, unless(403, volume))?.flatten();
            nodes.extend(volume.filter(|volume| volume.storage.is_none()).and_then(|volume| volume.node));
        }
    }
    let (reach, mut copied) = (sharing.reach(vm.placement, vm.on_node_loss, nodes.iter()), Vec::new());
    for folder in folders {
        let Folder { from, to, read_only, asks_copy, .. } = folder;
        if let Some(share) = sharing.locate(&reach, from, to, *read_only).filter(|_| !asks_copy) {
            if share.offer.is_some() {
                check_path(from, true)?;
            }
            attachments.shares.push(share);
            continue;
        }
        check_path(from, vm.is_brief)?;
        if !read_only && !asks_copy {
            return Err(reach.refusal(&from.to_string_lossy(), to));
        }
        attachments.copies.push(folder.on_disk()?);
        copied.extend((!folder.is_missing()).then(|| folder.clone()));
    }
    Offers::new(context, vm.is_dry_run).make(attachments).await?;
    Ok(copied)
}
