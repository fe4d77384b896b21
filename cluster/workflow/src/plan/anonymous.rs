//! The anonymous volumes of a compose service, which include each `VOLUME` of its image. They are folders of
//! one named volume for each replica. Its name follows from that of the VM, so a new VM finds it again.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};

use blixard_api::application::APP_LABEL;
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::image::ImageConfig;
use blixard_api::mounts::ANONYMOUS_SUFFIX as SUFFIX;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_vmm_api::guest::stack::stored_name;

use super::present::Present;

/// The name of the volume that has the anonymous volumes of a VM.
pub fn volume_of(vm: &str) -> String {
    format!("{vm}{SUFFIX}")
}

/// The mounts for the anonymous volumes of a VM with these attachments and this image.
pub fn mounts(vm: &str, attachments: &Attachments, image: Option<&ImageConfig>) -> Vec<Mount> {
    let mount = |path: String| Mount {
        volume: volume_of(vm),
        subpath: Some(stored_name(&path)),
        create_subpath: true,
        path,
        ..Mount::default()
    };
    let declared = image.into_iter().flat_map(|image| &image.volumes).map(|path| absolute(path));
    let declared = declared.filter(|path| {
        // Images also declare paths that no volume can have, such as `/sys/fs/cgroup`.
        let alone = Attachments { anonymous: vec![path.clone()], ..Attachments::default() };
        let as_volume = Attachments { mounts: vec![mount(path.clone())], ..Attachments::default() };
        !is_provided(attachments, path)
            && alone.check_mounts().is_empty()
            && as_volume.check_mounts().is_empty()
    });
    let paths: BTreeSet<String> = declared.chain(attachments.anonymous.iter().cloned()).collect();
    paths.into_iter().map(mount).collect()
}

fn absolute(path: &str) -> String {
    Path::new("/").join(path).components().collect::<PathBuf>().to_string_lossy().into_owned()
}

/// Whether another mount has this path. A `VOLUME` inside a volume stays a part of it, where its data is.
fn is_provided(attachments: &Attachments, path: &str) -> bool {
    let Attachments { mounts, shares, copies, tmpfs, .. } = attachments;
    let mut around = mounts.iter().map(|it| &it.path).chain(shares.iter().map(|it| &it.path));
    let mut others = copies.iter().map(|it| &it.path).chain(tmpfs.iter().map(|it| &it.path));
    around.any(|outer| Path::new(path).starts_with(outer)) || others.any(|other| other == path)
}

/// The volumes whose VMs are `removed`. A removal of the application also takes those that have no VM.
pub(super) fn released<'a>(order: &Order, present: &'a Present, removed: &[&VmView]) -> Vec<&'a NamedVolume> {
    let removed: HashSet<&str> = removed.iter().map(|vm| vm.name.as_str()).collect();
    let known: HashSet<&str> = present.vms.iter().map(|vm| vm.name.as_str()).collect();
    let is_whole = order.goal == Goal::Remove && order.options.services.is_empty();
    let is_released = |volume: &&NamedVolume| {
        let is_own = volume.labels.get(APP_LABEL) == Some(&order.application.name);
        let vm = volume.name.strip_suffix(SUFFIX).filter(|_| order.application.together && !volume.snapshot);
        vm.is_some_and(|vm| removed.contains(vm) || (is_whole && is_own && !known.contains(vm)))
    };
    let mut released: Vec<&NamedVolume> = present.volumes.values().filter(is_released).collect();
    released.sort_by_key(|volume| &volume.name);
    released
}
