//! Anonymous volumes outlive their VM, as in Docker. They are folders of its disk, so that is kept.

use std::path::Path;

use blixard_api::removal::KeepDisk;

use crate::state::{State, VmRecord};

/// How a removal that does not name the anonymous volumes of a VM keeps its disk.
pub(super) fn keep(state: &State, vm: &VmRecord) -> Option<KeepDisk> {
    // A snapshot with memory is stored as a VM. Its removal asks for the deletion of its disk.
    let is_snapshot = vm.start == 0 && vm.fork.is_some();
    let has_data = !is_snapshot && (vm.start > 0 || vm.has_volume);
    (has_data && vm.spec.auto_remove.is_none() && has_anonymous(state, vm)).then_some(KeepDisk::Stays)
}

/// Each `VOLUME` of the image is one, unless it lies in another mount.
fn has_anonymous(state: &State, vm: &VmRecord) -> bool {
    let all = &vm.attachments;
    let mounts = || {
        let volumes = all.mounts.iter().map(|it| &it.path);
        volumes.chain(all.shares.iter().map(|it| &it.path)).chain(all.tmpfs.iter().map(|it| &it.path))
    };
    let is_covered =
        |path: &String| mounts().any(|mount| Path::new("/").join(path).starts_with(mount) && mount != "/");
    // The name of its image may refer to other settings by now.
    !all.anonymous.is_empty()
        || vm.workload.as_ref().is_some_and(|workload| !workload.volumes.iter().all(is_covered))
        || state.record_of_image(vm).is_some_and(|image| !image.config.volumes.iter().all(is_covered))
}
