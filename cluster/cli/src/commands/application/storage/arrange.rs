//! Decides on the storage of an application, without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use blixard_api::application_spec::{CopiedFiles, ONE_OFF, VolumeSpec};
use blixard_api::attachments::Mount;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_api::volume::NamedVolume;
use blixard_manifest::storage::folder_volumes::{FolderVolumes, absolute};
use blixard_manifest::storage::layout;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::anonymous;
use blixard_workflow::plan::root::has_data_apart;

use super::origin::Folders;
use super::site::{Obstacle, Site, refusal};
use super::upgrade::on_disks;
use super::upgrade::relocation::{self, Relocation};
use super::{hidden, host_shares, sharing};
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
    let shares = |path: &Path, files: &CopiedFiles| site.sharing.locate(path, &files.to, files.read_only);
    let mut arranged = Arranged { wanted: wanted.clone(), ..Arranged::default() };
    if wanted.together {
        let new = &mut arranged.wanted;
        on_volumes(new, base, site, &shares)?;
        host_shares::check(wanted, new, site).map_err(refusal)?;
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
    } else {
        for service in &mut arranged.wanted.services {
            layout::arrange_on_disk(service, base, &shares)?;
        }
    }
    note_copies(context, wanted, &arranged.wanted, base, site);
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

fn on_volumes(
    wanted: &mut Wanted,
    base: &Path,
    site: &Site,
    shares: layout::Shares<'_>,
) -> Result<(), CliError> {
    for service in wanted.services.iter_mut().chain(&mut wanted.declared) {
        // A volume that was used in the place of its folder has the data.
        service.use_volumes_for_folders(|volume| site.is_used(volume));
    }
    let mut volumes = FolderVolumes::existing(&wanted.name, base, site.volume_names());
    // A share would hide the data on the disk of a VM.
    let is_shared = |service: &ComposeService, path: &Path, files: &CopiedFiles| {
        let mut vms = site.vms_of(service).into_iter();
        shares(path, files).is_some()
            && !vms.any(|vm| relocation::is_on_disk(site, service, vm, path, &files.to))
    };
    layout::add_volumes(&mut volumes, &Vec::from_iter(wanted.all_services()), base, &is_shared);
    let asked =
        wanted.all_services().flat_map(ComposeService::each_file).filter(|(_, details)| details.is_shared);
    let asked = asked.filter_map(|(files, _)| volumes.around(&absolute(&files.from, base)));
    let asked: BTreeSet<&String> = asked.map(|(_, name)| name).collect();
    for service in wanted.services.iter_mut().chain(&mut wanted.declared) {
        layout::arrange(service, &volumes, base, shares, site.sharing.has_virtiofsd())?;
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

/// Says which writable paths are not shared.
fn note_copies(context: &Context, read: &Wanted, arranged: &Wanted, base: &Path, site: &Site) {
    let (mut copied, mut offered, mut above) = (BTreeSet::new(), BTreeSet::new(), None);
    for (read, service) in read.services.iter().zip(&arranged.services) {
        for (path, files) in layout::written(read, base) {
            let mount = service.attachments.mounts.iter().find(|mount| mount.path == files.to);
            if site.sharing.locate(&path, &files.to, false).is_some() {
                offered.extend(mount.map(|mount| mount.volume.as_str()));
            } else {
                copied.insert(files.from.as_str());
                above.get_or_insert(if path.starts_with(base) { base.to_owned() } else { path });
            }
        }
    }
    if let Some(folder) = above {
        context.note(&site.sharing.copy_note(&Vec::from_iter(copied).join(", "), &folder));
    }
    if !offered.is_empty() {
        context.note(&format!(
            "Not shared, because their data is on volumes. To share these folders, fetch the data with \
             blixard cp, and run: blixard compose down; blixard volume rm {}",
            Vec::from_iter(offered).join(" ")
        ));
    }
}
