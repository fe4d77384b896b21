//! Keeps an application in the form of version 0.1.0 while its data cannot move to volumes.

use std::path::Path;

use blixard_manifest::storage::folder_volumes::FolderVolumes;
use blixard_manifest::storage::upgrade::{impossible, lower};
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::root::is_derived;

use crate::commands::application::storage::site::{Obstacle, Site, refusal};
use crate::error::CliError;
use crate::remote::context::Context;

/// Whether a service expects its writes in a folder of this computer. This form has only copies.
fn writes_to_folder(service: &ComposeService) -> bool {
    service.each_file().any(|(files, details)| !(files.read_only || details.is_copy || details.asks_copy))
}

/// The application with its data on the disks of its VMs, unless that would hide data on volumes.
pub fn arrange(
    context: &Context,
    wanted: &Wanted,
    site: &Site,
    obstacle: Obstacle,
) -> Result<Wanted, CliError> {
    let Obstacle { cause, step } = obstacle;
    if let Some(field) = impossible(wanted) {
        return Err(refusal(Obstacle { cause: format!("{field} is not possible, because {cause}"), step }));
    }
    let folders = FolderVolumes::existing(&wanted.name, Path::new("/"), site.volumes.keys());
    let mut attachments = site.vms.values().map(|vm| &vm.attachments);
    if folders.names().any(|name| site.is_used(name))
        || attachments.any(|it| it.mounts.iter().any(is_derived) || !it.shares.is_empty())
        || (site.vms.is_empty() && wanted.all_services().any(writes_to_folder))
        // This form would join the networks of the services.
        || (wanted.together && site.vms.values().any(|vm| vm.nics.len() > 1))
    {
        return Err(refusal(Obstacle { cause, step }));
    }
    let mut wanted = wanted.clone();
    let left_out = Vec::from_iter(lower(&mut wanted)?).join(", ");
    if !left_out.is_empty() {
        context.note(&format!("Warning: left out, because {cause}: {left_out}. Next step: {step}"));
    }
    Ok(wanted)
}
