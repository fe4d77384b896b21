//! Keeps an application in the form of version 0.1.0 while its data cannot move to volumes.

use std::path::Path;

use blixard_manifest::storage::folder_volumes::FolderVolumes;
use blixard_manifest::storage::layout;
use blixard_manifest::storage::upgrade::{impossible, lower};
use blixard_manifest::wanted::Wanted;
use blixard_workflow::plan::root::is_derived;

use crate::commands::application::storage::site::{Obstacle, Site, refusal};
use crate::error::CliError;
use crate::remote::context::Context;

/// A folder in which a service expects its writes, and of which no VM has a copy yet.
fn new_folder<'a>(wanted: &'a Wanted, site: &Site) -> Option<&'a str> {
    let base = wanted.base.as_ref()?;
    wanted.services.iter().find_map(|service| {
        let mut written = layout::written(service, base).into_iter();
        let found = written.find(|(path, files)| {
            // A revision does not list the folders that were missing.
            let is_new = site.vms.is_empty() || (path.exists() && site.lacked_files(service, &files.to));
            let is_known = site.applied.as_ref().is_none_or(|it| it.service(&service.name).is_some());
            (is_new || (!is_known && site.vms_of(service).is_empty()))
                && service.details.get(&files.to).is_some_and(|details| !details.asks_copy)
        });
        found.map(|(_, files)| files.from.as_str())
    })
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
        // This form would join the networks of the services.
        || (wanted.together && site.vms.values().any(|vm| vm.nics.len() > 1))
    {
        return Err(refusal(Obstacle { cause, step }));
    }
    if let Some(folder) = new_folder(wanted, site) {
        let cause = format!("{folder} cannot be shared, because {cause}");
        return Err(refusal(Obstacle { cause, step: format!("{step}; or add :copy to it") }));
    }
    let mut wanted = wanted.clone();
    let left_out = Vec::from_iter(lower(&mut wanted)?).join(", ");
    if !left_out.is_empty() {
        context.note(&format!("Warning: left out, because {cause}: {left_out}. Next step: {step}"));
    }
    Ok(wanted)
}
