//! Recognises the VMs of compose services that version 0.1.0 has created.

use std::collections::BTreeSet;

use blixard_api::application_spec::{DATA, FILES, ServiceSpec};
use blixard_api::attachments::Mount;
use blixard_api::vm::VmView;

use super::anonymous;
use super::present::Images;
use super::root::{has_data_apart, is_derived};

/// Whether a VM was created to keep its root layer through all changes, so that it may have data there.
pub fn is_older(view: &VmView) -> bool {
    let has_moved = view.spec.labels.get(DATA).is_some_and(|data| data == "folder");
    view.attachments.copies.is_empty() && (has_moved || !has_data_apart(view))
}

/// Whether an older VM has the image, command, variables and files of its service. It then keeps its root
/// layer, because its other differences may only come from an upgrade.
pub(super) fn is_unchanged(service: &ServiceSpec, view: &VmView, images: &Images) -> bool {
    if !service.fresh_root || !is_older(view) {
        return false;
    }
    let (new, old, wanted) = (&service.spec, &view.spec, &service.attachments);
    let places = |mounts: &[Mount]| -> BTreeSet<_> {
        let derived = mounts.iter().filter(|mount| is_derived(mount)).cloned();
        derived.map(|it| (it.volume, it.subpath, it.path, it.read_only)).collect()
    };
    let mounts = [wanted.mounts.clone(), anonymous::mounts(&view.name, wanted, images.of_vm(view))].concat();
    *images.named(&new.image).map_or(&new.image, |image| &image.digest) == view.image_digest
        && (&new.entrypoint, &new.command, &new.env) == (&old.entrypoint, &old.command, &old.env)
        && new.labels.get(FILES) == old.labels.get(FILES)
        && wanted.copies.iter().all(|copy| copy.uid.or(copy.gid).or(copy.mode).is_none())
        && wanted.shares == view.attachments.shares
        && places(&mounts) == places(&view.attachments.mounts)
}
