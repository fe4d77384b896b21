//! Decides which data moves to volumes from the disks of VMs that an older version has created.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use blixard_api::application_spec::{FILES, FILES_AWAITED};
use blixard_api::attachments::Mount;
use blixard_api::rollout::RolloutOptions;
use blixard_api::vm::VmView;
use blixard_manifest::local::folder::Folder;
use blixard_manifest::storage::files::content_digest;
use blixard_manifest::storage::layout;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::anonymous;
use blixard_workflow::plan::root::{has_data_apart, is_derived, is_renewable};
use blixard_workflow::plan::upgrade::is_older;

use crate::commands::application::storage::site::{Obstacle, Site};

/// What gets one VM's data from its disk to volumes.
pub struct Relocation<'a> {
    pub vm: &'a VmView,
    /// The mounts that it gets. Each is filled with what the VM has at its path.
    pub mounts: Vec<Mount>,
    /// The local files, if they are still those that the VM has got.
    pub originals: Vec<Folder>,
    /// The user has named its service with `--force-recreate`, so its copy of a folder yields to another.
    yields: bool,
    service: String,
}

/// Gives a service the label of its older VMs if their files have not changed. They have another digest.
pub fn recognise_files(service: &mut ComposeService, site: &Site) {
    let older = site.vms_of(service).into_iter().filter(|vm| is_older(vm));
    let known: Vec<&String> = older.filter_map(|vm| vm.spec.labels.get(FILES)).collect();
    if !known.is_empty()
        && let Ok(digest) = content_digest(service)
        && known.contains(&&digest)
    {
        service.spec.labels.insert(FILES.into(), digest);
    }
}

/// Whether a VM has on its disk what it has written to the folder `path`, which it sees at `to`.
pub fn is_on_disk(site: &Site, service: &ComposeService, vm: &VmView, path: &Path, to: &str) -> bool {
    let applied = site.applied.as_ref().and_then(|applied| applied.service(&service.name));
    // A folder that did not exist was not recorded, so only a file is known to be new.
    let is_new = applied.is_some_and(|it| !it.fresh_root && it.files.iter().all(|files| files.to != to))
        && path.is_file();
    may_have_data(vm) && !is_mounted(vm, to) && !is_new
}

fn may_have_data(vm: &VmView) -> bool {
    !has_data_apart(vm) && vm.spec.labels.get(FILES).is_none_or(|files| files != FILES_AWAITED)
}

fn is_mounted(vm: &VmView, path: &str) -> bool {
    vm.attachments.mounts.iter().any(|it| it.path == path)
        || vm.attachments.shares.iter().any(|it| it.path == path)
}

/// The relocations that a rollout needs. `read` is the application before it was `arranged`.
pub fn plan<'a>(
    read: &Wanted,
    arranged: &Wanted,
    site: &'a Site,
    options: &RolloutOptions,
) -> Result<Vec<Relocation<'a>>, Obstacle> {
    let (spec, base) = (arranged.spec(), read.base.clone().unwrap_or_default());
    let mounts = arranged.services.iter().flat_map(|service| &service.attachments.mounts);
    let needed: HashSet<&String> =
        mounts.filter(|mount| is_derived(mount)).map(|mount| &mount.volume).collect();
    let (mut relocations, mut later) = (vec![], HashSet::new());
    for (at, (read, service)) in read.all_services().zip(arranged.all_services()).enumerate() {
        for vm in site.vms_of(service) {
            if !service.fresh_root || !may_have_data(vm) || is_renewable(&spec, service, vm, &site.images) {
                continue;
            }
            let Some(image) = site.images.of_vm(vm) else {
                if layout::written(read, &base).is_empty() {
                    // The rollout leaves it its disk.
                    continue;
                }
                let cause = format!("the volumes that the image of {} declares are unknown", vm.name);
                return Err(Obstacle { cause, step: "ask for the right to list images".into() });
            };
            let mut mounts = anonymous::mounts(&vm.name, &service.attachments, Some(image));
            mounts.retain(|mount| !is_mounted(vm, &mount.path));
            let mut written = layout::written(read, &base);
            written.retain(|(path, files)| is_on_disk(site, service, vm, path, &files.to));
            // A folder inside one of these may have its own volume.
            let is_written = |mount: &&Mount| {
                let mut around = Path::new(&mount.path).ancestors().filter_map(Path::to_str);
                let entry = around.find(|path| read.details.contains_key(*path));
                is_derived(mount) && written.iter().any(|(_, files)| Some(files.to.as_str()) == entry)
            };
            mounts.splice(..0, service.attachments.mounts.iter().filter(is_written).cloned());
            if at >= arranged.services.len()
                && mounts.iter().chain(&vm.attachments.mounts).all(|mount| !needed.contains(&mount.volume))
            {
                later.insert(vm.id);
            }
            let yields = options.force_recreate && options.services.contains(&service.name);
            let is_same = vm.spec.labels.get(FILES) == service.spec.labels.get(FILES);
            let originals = if is_same { service.folders.clone() } else { vec![] };
            relocations.push(Relocation { vm, mounts, originals, yields, service: service.name.clone() });
        }
    }
    // This includes the services that do not take part, because there is no way back after the first move.
    settle(&mut relocations, site)?;
    relocations.retain(|one| !later.contains(&one.vm.id));
    if let Some(one) = relocations.iter().find(|one| options.no_recreate && !one.mounts.is_empty()) {
        let cause = format!("{} still has its data on its own disk", one.vm.name);
        return Err(Obstacle { cause, step: "blixard compose up -d".into() });
    }
    Ok(relocations)
}

/// Makes sure that only one copy of each folder reaches its volume. Copies cannot be merged.
fn settle(relocations: &mut [Relocation<'_>], site: &Site) -> Result<(), Obstacle> {
    relocations.sort_by_key(|one| one.yields);
    let mut taken: Vec<(PathBuf, &String, PathBuf)> = vec![];
    for one in relocations {
        let vm = one.vm;
        for mount in std::mem::take(&mut one.mounts) {
            let place = Path::new(&mount.volume).join(mount.subpath.as_deref().unwrap_or_default());
            let path = PathBuf::from(&mount.path);
            let rival = taken.iter().find(|(other, owner, at)| {
                let is_same = match (place.strip_prefix(other), other.strip_prefix(&place)) {
                    (Ok(rest), _) => at.join(rest) == path,
                    (_, Ok(rest)) => path.join(rest) == *at,
                    _ => return false,
                };
                !is_same || **owner != vm.name
            });
            let rival = rival.map(|(_, owner, at)| format!("{owner}:{}", at.display()));
            match rival
                .or_else(|| site.is_used(&mount.volume).then(|| format!("the volume {}", mount.volume)))
            {
                None => {
                    taken.push((place, &vm.name, path));
                    one.mounts.push(mount);
                }
                Some(_) if one.yields => {}
                Some(rival) => {
                    return Err(Obstacle {
                        cause: format!(
                            "{}:{} and {rival} are separate copies of one folder",
                            vm.name, mount.path
                        ),
                        step: format!(
                            "name the services whose copies may stay behind on kept disks, as in blixard \
                             compose up -d --force-recreate {}",
                            one.service
                        ),
                    });
                }
            }
        }
    }
    Ok(())
}
