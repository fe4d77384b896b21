//! Restores the disk of a VM that is a volume. A copy of the snapshot takes the place of that volume.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::VolumeId;
use blixard_api::endpoint::body::Empty;

use crate::operations::kept_disks::check_stopped;
use crate::operations::vms::disk_image;
use crate::operations::{Failure, Replied, Reply, Shared};
use crate::state::{Command, NewVolume, State, VmRecord, VolumeCommand, VolumeRecord, VolumeRefusal};

/// Longest wait for the copy. The cluster finishes it anyway, and the VM starts only with it.
const COPY_MAX: Duration = Duration::from_secs(9 * 60);

/// `name` is that of the VM's own volume.
pub(super) async fn restore(
    api: &Shared,
    vm: &VmRecord,
    name: String,
    from: &VolumeRecord,
) -> Replied<Empty> {
    if !from.exists {
        return Err(VolumeRefusal::Empty(from.name.clone()).into());
    }
    check_stopped(vm)?;
    let (size_mib, has) = (from.size_mib, vm.spec.disk_mib);
    if size_mib > has {
        let text =
            format!("{:?} has {size_mib} MiB, and the disk of the VM {:?} only {has}", from.name, vm.name);
        return Err(Failure::conflict(text).suggest(format!("blixard update --disk {size_mib}M {}", vm.name)));
    }
    disk_image::ask_hooks(api, vm, from.base_image()).await?;
    let id = VolumeId::from_parts(api.consensus.clock().now_ms(), rand::random());
    let new = NewVolume {
        id,
        project: vm.project.clone(),
        name,
        size_mib: None,
        node: None,
        labels: Default::default(),
        copy_of: Some(from.id.untyped()),
        snapshot: false,
        import: false,
        shared: false,
        kept: false,
        grows: false,
        replace: true,
        storage: None,
        standby_ms: None,
    };
    let (own, command) = (Arc::clone(api), Command::Volume(VolumeCommand::Create(Box::new(new))));
    let replace = async move { own.propose_volume(None, command).await.map(drop) };
    disk_image::with_volume(api, vm, from.base_image().cloned(), replace).await?;
    let waits = |state: &State| {
        let is_open = state.volume(id).is_some_and(|copy| !copy.exists && copy.problem.is_none());
        is_open.then(|| "the copy is not complete".to_owned())
    };
    let problem = match api.wait_until(COPY_MAX, waits).await {
        Ok(()) => api
            .consensus
            .replica()
            .state()
            .volume(id)
            .filter(|it| !it.exists)
            .and_then(|it| it.problem.clone()),
        Err(failure) => Some(failure.body.message),
    };
    let Some(problem) = problem else { return Ok(Reply::new(Empty {})) };
    let name = &vm.name;
    Err(Failure::conflict(format!("the VM {name:?} waits for its restored disk: {problem}"))
        .suggest(format!("its node keeps trying; blixard snapshot ls {name} shows the previous disk")))
}
