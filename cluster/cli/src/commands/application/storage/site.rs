//! What the cluster has, as far as the storage of an application depends on it.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::application_spec::ApplicationSpec;
use blixard_api::endpoint;
use blixard_api::vm::{Desired, VmView};
use blixard_api::volume::NamedVolume;
use blixard_manifest::storage::folder_volumes::FolderVolumes;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::error::unless;
use blixard_workflow::plan::present::Images;
use blixard_workflow::{revision, survey};

use crate::commands::application::namesakes;
use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::remote::shares::Sharing;
use crate::remote::volumes;

/// The size of a marker, which is an empty volume that no node stores. No volume can be smaller.
pub const MARKER_MIB: u64 = 16;

/// The name of the marker for a removed VM whose disk has its data.
pub fn disk_marker(vm: &str) -> String {
    format!("{vm}.old-disk")
}

#[derive(Default)]
pub struct Site {
    pub sharing: Sharing,
    /// The VMs of a compose application, by name.
    pub vms: BTreeMap<String, VmView>,
    /// The same for an application file with paths of this computer.
    pub machines: BTreeMap<String, VmView>,
    /// The volumes of the project, by name.
    pub volumes: BTreeMap<String, NamedVolume>,
    /// The user may not list them, so `volumes` has only those that could be read by name.
    pub lacks_list: bool,
    /// The user may not read one of those either, so a volume that is not in `volumes` may have data.
    pub lacks_read: bool,
    pub images: Images,
    /// What was applied last with success.
    pub applied: Option<ApplicationSpec>,
}

impl Site {
    pub async fn ask(context: &Context, wanted: &Wanted) -> Result<Self, CliError> {
        let (client, project, mut site) = (&context.client, &context.project, Self::default());
        let has_files = wanted.services.iter().chain(&wanted.jobs).any(|service| !service.files.is_empty());
        if !wanted.together && !has_files {
            return Ok(site);
        }
        site.sharing = Sharing::ask(context).await?;
        let vms = survey::vms(client, project, &wanted.name).await?.into_iter();
        site.vms = vms.filter(|vm| vm.desired != Desired::Gone).map(|vm| (vm.name.clone(), vm)).collect();
        site.images = survey::images(client, project).await?;
        let known = survey::application(client, project, &wanted.name).await?.unwrap_or_default();
        let applied = revision::newest(&known).and_then(|newest| revision::restore(newest, &site.images));
        site.applied = applied.ok().map(|(applied, _)| applied);
        if !wanted.together {
            site.machines = std::mem::take(&mut site.vms);
            return Ok(site);
        }
        let listed = unless(403, volumes::named(context, &[]).await)?;
        let has_data = wanted.all_services().any(|service| service.data_on_disk.is_some());
        site.lacks_list = has_data && listed.is_none();
        site.volumes = listed.into_iter().flatten().map(|volume| (volume.name.clone(), volume)).collect();
        if site.lacks_list {
            for name in site.possible_volumes(wanted) {
                let found =
                    unless(404, unless(403, client.call(endpoint::GetVolume.at((project, &name))).await))?;
                site.lacks_read |= matches!(found, Some(None));
                site.volumes.extend(found.flatten().map(|volume| (name, volume)));
            }
        }
        namesakes::check(wanted, site.vms.values(), site.volumes.values())?;
        Ok(site)
    }

    /// The names of the volumes that are known to exist.
    pub fn volume_names(&self) -> impl Iterator<Item = &String> {
        let mounts = self.vms.values().flat_map(|vm| &vm.attachments.mounts);
        self.volumes.keys().chain(mounts.map(|mount| &mount.volume))
    }

    /// The names of the volumes that may have data of the application, or lead to it.
    fn possible_volumes(&self, wanted: &Wanted) -> BTreeSet<String> {
        let base = wanted.base.clone().unwrap_or_default();
        let folders = FolderVolumes::existing(&wanted.name, &base, std::iter::empty());
        let mut names = BTreeSet::from_iter(self.volume_names().cloned());
        for service in wanted.all_services() {
            names.extend(service.vms.iter().map(|vm| disk_marker(vm)));
            names.extend(service.files.iter().flat_map(|files| folders.possible_names(&files.from)));
        }
        names
    }

    /// The VMs of a service that exist.
    pub fn vms_of<'a>(&'a self, service: &ComposeService) -> Vec<&'a VmView> {
        service.vms.iter().filter_map(|name| self.vms.get(name)).collect()
    }

    /// Whether the service is known to have been applied without files at this path.
    pub fn lacked_files(&self, service: &ComposeService, to: &str) -> bool {
        let applied = self.applied.as_ref().and_then(|applied| applied.service(&service.name));
        applied.is_some_and(|applied| applied.files.iter().all(|files| files.to != to))
    }

    /// Whether a VM has used this volume, so that it may have data.
    pub fn is_used(&self, volume: &str) -> bool {
        self.volumes.get(volume).is_some_and(|volume| volume.node.is_some())
    }
}

/// Why an application cannot have its data on volumes.
pub struct Obstacle {
    pub cause: String,
    /// What removes it.
    pub step: String,
}

pub fn refusal(Obstacle { cause, step }: Obstacle) -> CliError {
    CliError::Vm { message: format!("nothing was changed: {cause}"), suggestion: step, code: code::CONFLICT }
}
