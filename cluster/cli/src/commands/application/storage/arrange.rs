//! Decides on the storage of an application, without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use blixard_api::application_spec::{CopiedFiles, ONE_OFF, VolumeSpec};
use blixard_api::attachments::Mount;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_manifest::storage::folder_volumes::{FolderVolumes, absolute};
use blixard_manifest::storage::layout;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::anonymous;
use blixard_workflow::plan::root::{has_data_apart, is_derived};

use super::local::{self, Local};
use super::origin::Folders;
use super::site::{Obstacle, Site, refusal};
use super::upgrade::on_disks;
use super::upgrade::relocation::{self, Relocation};
use super::{hidden, sharing};
use crate::error::CliError;
use crate::remote::context::Context;

/// An application with its final mounts, and what has to happen before its rollout.
#[derive(Default)]
pub struct Arranged<'a> {
    pub wanted: Wanted,
    /// Volumes that have to become shared.
    pub to_share: Vec<&'a NamedVolume>,
    pub relocations: Vec<Relocation<'a>>,
}

pub fn arrange<'a>(
    context: &Context,
    wanted: &Wanted,
    site: &'a Site,
    goal: Goal,
    options: &RolloutOptions,
) -> Result<Arranged<'a>, CliError> {
    let Some(base) = &wanted.base else { return stored(wanted.clone(), site, goal) };
    let on_disks = |obstacle| -> Result<Arranged<'a>, CliError> {
        Ok(Arranged { wanted: on_disks::arrange(context, wanted, site, obstacle)?, ..Arranged::default() })
    };
    if site.lacks_list && !site.vms.is_empty() && !site.vms.values().any(has_data_apart) {
        return on_disks(no_list());
    }
    let mut arranged = Arranged { wanted: wanted.clone(), ..Arranged::default() };
    if wanted.together {
        let new = &mut arranged.wanted;
        on_volumes(new, base, site)?;
        let folders = Folders::new(wanted, new, base, site);
        folders.check(new).map_err(refusal)?.iter().for_each(|note| context.note(note));
        // A rollout needs the list to create volumes with labels.
        if !site.lacks_list {
            folders.record(new);
        }
        hidden::check_folders(wanted, new, base, site, options).map_err(refusal)?;
        hidden::check_names(wanted, site).map_err(refusal)?;
        new.services.iter_mut().for_each(|service| relocation::recognise_files(service, site));
        let planned = relocation::plan(wanted, new, site, options)
            .and_then(|relocations| Ok((relocations, sharing::plan(new, site)?)));
        let planned = planned.and_then(|planned| without_list(new, site, &planned.0).map(|()| planned));
        (arranged.relocations, arranged.to_share) = match planned {
            Ok(planned) => planned,
            Err(_) if site.lacks_read && site.vms.is_empty() => return Err(refusal(no_list())),
            // This form needs no right for volumes.
            Err(_) if site.lacks_list && site.vms.is_empty() => {
                return on_disks(no_list());
            }
            Err(obstacle)
                if site.vms.values().all(|vm| has_data_apart(vm) || vm.spec.labels.contains_key(ONE_OFF)) =>
            {
                return Err(refusal(obstacle));
            }
            Err(obstacle) => return on_disks(obstacle),
        };
        note_volumes(context, wanted, &arranged.wanted, base, site);
    } else {
        for service in &mut arranged.wanted.services {
            let local = Local::of(service, site);
            local.check(service, base, None)?;
            layout::arrange_on_disk(service, base, &|path, files| local.share(path, files))?;
        }
        local::arrange_jobs(&mut arranged.wanted.jobs, base, site, None)?;
    }
    Ok(arranged)
}

fn no_list() -> Obstacle {
    Obstacle { cause: "you may not list volumes".into(), step: "ask for the right volume:list".into() }
}

/// A user who may not list volumes gets those that exist, and those that a VM creates by mounting them.
fn without_list(wanted: &mut Wanted, site: &Site, relocations: &[Relocation<'_>]) -> Result<(), Obstacle> {
    if !site.lacks_list {
        return Ok(());
    }
    let known: BTreeSet<&String> = site.volume_names().collect();
    for volume in wanted.volumes.iter_mut().filter(|volume| volume.shared) {
        if !known.contains(&volume.name) || site.volumes.get(&volume.name).is_some_and(|it| !it.shared) {
            return Err(no_list());
        }
        volume.shared = false;
    }
    if relocations.iter().all(|one| one.mounts.is_empty()) { Ok(()) } else { Err(no_list()) }
}

/// An application that the cluster has stored with its mounts.
fn stored(mut wanted: Wanted, site: &Site, goal: Goal) -> Result<Arranged<'_>, CliError> {
    hidden::check_stored(&wanted, site).map_err(refusal)?;
    for service in
        wanted.services.iter_mut().filter(|it| wanted.together && !it.attachments.copies.is_empty())
    {
        service.fresh_root = goal != Goal::Rollback || service.folders.len() == service.files.len();
    }
    let may_share = wanted.services.iter().any(|service| service.fresh_root);
    let to_share = if may_share { sharing::plan(&mut wanted, site).map_err(refusal)? } else { vec![] };
    Ok(Arranged { wanted, to_share, relocations: vec![] })
}

fn on_volumes(wanted: &mut Wanted, base: &Path, site: &Site) -> Result<(), CliError> {
    for service in wanted.services.iter_mut().chain(&mut wanted.declared) {
        // A volume that was used in the place of its folder has the data.
        service.use_volumes_for_folders(|volume| site.is_used(volume));
    }
    let volumes = folder_volumes(wanted, base, site).map_err(refusal)?;
    for service in &wanted.services {
        Local::of(service, site).check(service, base, Some(&volumes))?;
    }
    local::arrange_jobs(&mut wanted.jobs, base, site, Some(&volumes))?;
    let asked =
        wanted.all_services().flat_map(ComposeService::each_file).filter(|(_, details)| details.is_shared);
    let asked = asked.filter_map(|(files, _)| volumes.around(&absolute(&files.from, base)));
    let asked: BTreeSet<&String> = asked.map(|(_, name)| name).collect();
    for service in wanted.services.iter_mut().chain(&mut wanted.declared) {
        let local = Local::of(service, site);
        layout::arrange(service, &volumes, base, &|path, files| local.share(path, files))?;
    }
    let folder = |name: &String| VolumeSpec {
        name: name.clone(),
        folder: true,
        shared: asked.contains(name),
        ..VolumeSpec::default()
    };
    wanted.volumes.extend(volumes.names().map(folder));
    inherit_anonymous(wanted, site);
    Ok(())
}

/// The volumes that folders have, and new ones for the copies that the file asks for or that VMs have on
/// their disks.
fn folder_volumes(wanted: &Wanted, base: &Path, site: &Site) -> Result<FolderVolumes, Obstacle> {
    let mut volumes = FolderVolumes::existing(&wanted.name, base, site.volume_names());
    let mut with_data: BTreeSet<String> = volumes.names().cloned().collect();
    let is_on_disk = |service: &ComposeService, path: &Path, files: &CopiedFiles| {
        site.vms_of(service).into_iter().any(|vm| relocation::is_on_disk(site, service, vm, path, &files.to))
    };
    let is_shared = |service: &ComposeService, path: &Path, files: &CopiedFiles| {
        let local = Local::of(service, site);
        let is_meant =
            if files.read_only { local.share(path, files).is_some() } else { !local.is_copied(files) };
        is_meant && !is_on_disk(service, path, files)
    };
    layout::add_volumes(&mut volumes, &Vec::from_iter(wanted.all_services()), base, &is_shared);
    let mut shared = vec![];
    for service in wanted.all_services() {
        for (path, files) in layout::written(service, base) {
            let volume = volumes.around(&path).map(|(_, name)| name.clone());
            if is_on_disk(service, &path, files) {
                with_data.extend(volume);
            } else if is_shared(service, &path, files) {
                shared.push((service, files, volume));
            }
        }
    }
    for (service, files, volume) in shared {
        let has_share = |vm: &&VmView| vm.attachments.shares.iter().any(|share| share.path == files.to);
        match volume {
            // It may have a volume, whose data a share would hide.
            None if site.lacks_read && !site.vms_of(service).iter().any(has_share) => return Err(no_list()),
            Some(volume) if !with_data.contains(&volume) => {
                let (name, from) = (&service.name, &files.from);
                return Err(Obstacle {
                    cause: format!(
                        "{name} would share {from}, which another entry copies to the volume {volume}"
                    ),
                    step: "add :copy to all entries for that folder, or to none".into(),
                });
            }
            _ => {}
        }
    }
    Ok(volumes)
}

/// Gives services the anonymous volumes of the first VM of those in their `volumes_from`.
fn inherit_anonymous(wanted: &mut Wanted, site: &Site) {
    let of_first = |source: &ComposeService| {
        let image = site.images.config(&source.spec.image);
        Some((source.name.clone(), anonymous::mounts(source.vms.first()?, &source.attachments, image)))
    };
    let sources: BTreeMap<String, Vec<Mount>> = wanted.all_services().filter_map(of_first).collect();
    let mut names = BTreeSet::new();
    for service in wanted.services.iter_mut().chain(&mut wanted.declared) {
        // A source has the volumes of its own sources in the place of those of its image.
        for (source, read_only) in service.volumes_from.clone().into_iter().rev() {
            for mount in sources.get(&source).into_iter().flatten() {
                if !service.mounts_at(&mount.path) {
                    names.insert(mount.volume.clone());
                    service.attachments.mounts.push(Mount { read_only, ..mount.clone() });
                }
            }
        }
    }
    wanted.volumes.extend(names.into_iter().map(|name| VolumeSpec {
        name,
        shared: true,
        ..VolumeSpec::default()
    }));
}

/// Names the volumes that stand for folders although the file does not ask for copies.
fn note_volumes(context: &Context, read: &Wanted, arranged: &Wanted, base: &Path, site: &Site) {
    let mut volumes = BTreeSet::new();
    for (read, service) in read.services.iter().zip(&arranged.services) {
        let local = Local::of(read, site);
        for (_, files) in layout::written(read, base).into_iter().filter(|(_, it)| !local.is_copied(it)) {
            let mount = service.attachments.mounts.iter().find(|it| it.path == files.to && is_derived(it));
            volumes.extend(mount.map(|mount| mount.volume.as_str()));
        }
    }
    if !volumes.is_empty() {
        context.note(&format!(
            "Some folders have their data on volumes, and are not shared. Add :copy to keep that; or on the \
             host, fetch the data with blixard cp, and run: blixard compose down; blixard volume rm {}",
            Vec::from_iter(volumes).join(" ")
        ));
    }
}
