//! Finds the volumes of a compose application that several VMs use while one of them writes.

use std::collections::{BTreeMap, HashSet};

use blixard_api::application_spec::{ONE_OFF, Until, VolumeSpec};
use blixard_api::share::{INSTALL_VIRTIOFSD, ShareMount};
use blixard_api::storage::named;
use blixard_api::volume::NamedVolume;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::exit::runs;
use blixard_workflow::plan::root::is_derived;

use super::one_off;
use super::site::{Obstacle, Site};
use crate::remote::context::Context;

#[derive(Default)]
struct Users {
    writes: bool,
    /// The number of VMs, without that of `compose run`.
    count: usize,
    /// The VMs that run, or that this command starts.
    active: Vec<String>,
    /// How many of these do not end before the others start.
    lasting: usize,
}

fn users(wanted: &Wanted, site: &Site) -> BTreeMap<String, Users> {
    let waits = wanted.all_services().flat_map(|service| &service.after);
    let ending: HashSet<&String> =
        waits.filter(|it| it.until == Until::Completed).map(|it| &it.service).collect();
    let mut all: BTreeMap<String, Users> = BTreeMap::new();
    for (at, service) in wanted.all_services().enumerate() {
        let is_active = |vm: &&String| at < wanted.services.len() || site.vms.get(*vm).is_some_and(runs);
        let active: Vec<String> = service.vms.iter().filter(is_active).cloned().collect();
        for disk in service.attachments.disks().into_iter().filter(|disk| disk.path != "/") {
            let users = all.entry(disk.volume).or_default();
            users.writes |= !disk.read_only;
            users.count += if service.spec.labels.contains_key(ONE_OFF) { 0 } else { service.vms.len() };
            users.lasting += if ending.contains(&service.name) { 0 } else { active.len() };
            users.active.extend_from_slice(&active);
        }
    }
    all
}

/// The storages that the file names for volumes, also through their services. The user knows that a volume
/// with `shared` is local, and a folder has no other way to say so.
fn stated_storages(wanted: &Wanted) -> BTreeMap<String, String> {
    let shared: HashSet<&String> = wanted.volumes.iter().filter(|it| it.shared).map(|it| &it.name).collect();
    let mut stated = BTreeMap::new();
    for service in wanted.all_services() {
        for mount in service.attachments.mounts.iter().filter(|mount| !is_derived(mount)) {
            let of_service = service.spec.storage.as_deref().filter(|_| !shared.contains(&mount.volume));
            let storage = named(mount.storage.as_deref().or(of_service));
            stated.extend(storage.map(|storage| (mount.volume.clone(), storage.to_owned())));
        }
    }
    stated
}

/// Names the new volumes that are local because they are shared, if the user may expect them on a storage.
pub async fn note_local(context: &Context, wanted: &Wanted, site: &Site) {
    let is_new = |it: &&VolumeSpec| it.shared && it.storage.is_none() && !site.volumes.contains_key(&it.name);
    let names: Vec<&str> = wanted.volumes.iter().filter(is_new).map(|it| it.name.as_str()).collect();
    if names.is_empty() {
        return;
    }
    let usual = context.client.default_storage(Some(&context.project)).await.ok().and_then(|it| it.effective);
    if usual.is_some() || wanted.all_services().any(|it| named(it.spec.storage.as_deref()).is_some()) {
        context.note(&format!(
            "Shared volumes cannot be on a storage. These are on one host, and their VMs wait for it: {}",
            names.join(", ")
        ));
    }
}

/// Marks the volumes that are created as shared ones. Returns those that exist and have to become shared.
pub fn plan<'a>(wanted: &mut Wanted, site: &'a Site) -> Result<Vec<&'a NamedVolume>, Obstacle> {
    one_off::check_memory(wanted, site)?;
    let twin = one_off::twin(wanted, site);
    let shares = wanted.services.iter().flat_map(|service| &service.attachments.shares);
    let written = shares.filter(|share| !share.read_only).find_map(ShareMount::offered_path);
    if let Some((vm, folder)) = twin.zip(written) {
        return Err(one_off::second_server(vm, &folder));
    }
    let (all, mut to_share) = (users(wanted, site), vec![]);
    let one_off = wanted.services.iter().filter(|service| service.spec.labels.contains_key(ONE_OFF));
    let is_one_off = one_off.clone().next().is_some();
    let of_one_off: HashSet<&String> =
        one_off.flat_map(|it| &it.attachments.mounts).map(|it| &it.volume).collect();
    let stated = stated_storages(wanted);
    let mut own: BTreeMap<String, &mut bool> =
        wanted.volumes.iter_mut().map(|volume| (volume.name.clone(), &mut volume.shared)).collect();
    for (name, users) in all {
        let plain = site.volumes.get(&name).filter(|volume| !volume.shared);
        let is_asked = own.get(&name).is_some_and(|shared| **shared);
        let is_needed = is_asked || (users.writes && users.lasting > 1);
        // Work that has ended runs again at the next `up`, beside the others.
        let is_due = is_asked || (users.writes && users.active.len() > 1);
        let holder = plain.and_then(|volume| volume.used_by.iter().find(|user| user.active));
        let is_needed = is_needed || (is_due && of_one_off.contains(&name) && holder.is_some());
        if let Some(vm) = twin.filter(|_| users.writes && users.count == 1 && !is_asked)
            && of_one_off.contains(&name)
        {
            return Err(one_off::second_server(vm, &format!("the volume {name}")));
        }
        let cause = format!("the volume {name} has to be shared for {}", users.active.join(", "));
        let stored = site.volumes.get(&name).map_or(stated.get(&name), |volume| volume.storage.as_ref());
        if let Some(storage) = stored {
            // A shared copy would be local, and would no longer survive its host.
            if is_needed {
                let step = format!(
                    "give the volume `storage: local` in x-blixard; if it exists: blixard volume move {name} \
                     --storage local"
                );
                let cause = format!("{cause}, which is not possible on the storage {storage}");
                return Err(Obstacle { cause, step });
            }
            continue;
        }
        match own.get_mut(&name) {
            Some(shared) if site.sharing.has_virtiofsd() => {
                **shared = is_due || (users.writes && users.count > 1);
                to_share.extend(plain.filter(|_| is_due && (!is_one_off || of_one_off.contains(&name))));
            }
            Some(_) if is_needed && !site.volumes.get(&name).is_some_and(|volume| volume.shared) => {
                let cause = format!("{cause}, and no node has blixard-fs");
                return Err(Obstacle { cause, step: INSTALL_VIRTIOFSD.into() });
            }
            None if is_needed && plain.is_some() => {
                let step = format!(
                    "stop its VMs, and use a shared copy instead: blixard volume create --shared {name}-2; \
                     blixard run --rm -v {name}:/old:ro -v {name}-2:/new busybox cp -a /old/. /new"
                );
                return Err(Obstacle { cause: format!("{cause}, and it is external"), step });
            }
            _ => {}
        }
    }
    for volume in &to_share {
        // A restart would run the command of `compose run` again.
        let may_restart =
            |vm: &String| site.vms.get(vm).is_some_and(|vm| !vm.spec.labels.contains_key(ONE_OFF));
        if let Some(user) = volume.used_by.iter().find(|user| user.active && !may_restart(&user.vm)) {
            let cause = format!("the volume {} has to become shared, and {} uses it", volume.name, user.vm);
            return Err(Obstacle { cause, step: format!("blixard stop {}", user.vm) });
        }
    }
    Ok(to_share)
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_manifest::own;
    use blixard_manifest::tree::yaml;

    #[test]
    fn a_volume_that_the_file_puts_on_a_storage_never_becomes_local_to_be_shared() {
        for (service, volume, is_refused) in [
            ("storage: ceph", "{}", true),
            ("storage: local", "{storage: ceph}", true),
            ("storage: ceph", "{storage: local}", false),
        ] {
            let vm = format!("{{image: a, {service}, volumes: ['data:/a']}}");
            let text = format!("name: a\nvms: {{a: {vm}, b: {vm}}}\nvolumes: {{data: {volume}}}");
            let mut wanted = own::read(&yaml(&text).unwrap(), None, &|_| None).unwrap();
            let cause = plan(&mut wanted, &Site::default()).err().map(|obstacle| obstacle.cause);
            assert_eq!(cause.is_some_and(|it| it.contains("on the storage ceph")), is_refused, "{text}");
        }
    }
}
