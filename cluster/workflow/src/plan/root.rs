//! Decides whether a change gives a VM a fresh root layer, and what a VM mounts if it keeps its disk.

use std::collections::BTreeSet;

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{ApplicationSpec, DATA_APART, ServiceSpec};
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::vm::VmView;
use serde_json::Value;

use super::anonymous;
use super::present::Images;

/// The fields that no workload sees, or that a running VM takes over. A change of them costs no root layer.
const OUTER_FIELDS: [&str; 18] = [
    "standby_ms",
    "labels",
    "annotations",
    "disk_mib",
    "default_sizes",
    "stop_grace_ms",
    "restart",
    "placement",
    "cold",
    "ports",
    "publish_exposed",
    "exposed_scope",
    "aliases",
    "links",
    "limits",
    "idle_suspend_ms",
    "outbound",
    "isolated",
];

/// Whether a mount stands for a folder of the client or for an anonymous volume.
pub fn is_derived(mount: &Mount) -> bool {
    mount.create_subpath
}

/// The volumes with the writable folders and anonymous volumes of a VM.
pub fn data_volumes(attachments: &Attachments) -> BTreeSet<&String> {
    attachments.mounts.iter().filter(|it| is_derived(it) && !it.read_only).map(|it| &it.volume).collect()
}

/// The label of a disk's copy with those [`data_volumes`] that were not copied with it.
pub const LEFT_OUT_LABEL: &str = blixard_api::schedule::LEFT_OUT_LABEL;

/// Whether a VM has all its data on volumes. A restored cluster may know its mounts, and not its labels.
pub fn has_data_apart(view: &VmView) -> bool {
    let mounts = &view.attachments.mounts;
    view.spec.labels.contains_key(DATA_APART)
        || (mounts.iter().any(is_derived) && mounts.iter().all(|mount| mount.fill_from.is_none()))
}

/// Whether a new VM of the service would see all data that this one has.
pub fn is_renewable(wanted: &ApplicationSpec, service: &ServiceSpec, view: &VmView, images: &Images) -> bool {
    let has_no_data = || {
        let Attachments { mounts, shares, .. } = &service.attachments;
        let image = images.of_vm(view);
        image.is_some()
            && anonymous::mounts(&view.name, &service.attachments, image).is_empty()
            && !mounts.iter().any(is_derived)
            && shares.iter().all(|share| share.read_only)
    };
    // Nothing is known about the disk of a VM that is taken over.
    let is_own = view.spec.labels.get(APP_LABEL) == Some(&wanted.name);
    // Without an image, it is unknown which anonymous volumes a new VM needs.
    let has_image = images.of_vm(view).or_else(|| images.config(&service.spec.image)).is_some();
    service.fresh_root && is_own && has_image && (has_data_apart(view) || has_no_data())
}

/// Whether a patch changes the image, or configuration that the workload may have written into its files.
pub fn changes_program(patch: &Value) -> bool {
    let parts = patch.as_object().into_iter().flat_map(|parts| parts.values());
    parts
        .filter_map(Value::as_object)
        .flat_map(|part| part.keys())
        .any(|it| !OUTER_FIELDS.contains(&it.as_str()))
}

/// The wanted attachments for a VM that keeps its disk. Its folders and anonymous volumes stay where they
/// are, because other mounts would hide their data. Only a named volume takes their place.
pub(super) fn in_place(wanted: &Attachments, has: &Attachments) -> Attachments {
    let Attachments { copies, anonymous, shares, mut mounts, .. } = has.clone();
    mounts.retain(is_derived);
    let mut all = Attachments { copies, anonymous, shares, mounts, ..wanted.clone() };
    all.anonymous_options.retain(|path, _| has.anonymous.contains(path));
    let named: Vec<Mount> = wanted.mounts.iter().filter(|mount| !is_derived(mount)).cloned().collect();
    for mount in &named {
        all.unmount(&mount.path);
    }
    all.mounts.splice(..0, named);
    all
}
