//! Sends the content of a volume, or the disk of a stopped VM. The node that has it does this; others forward
//! the request.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use blixard_api::endpoint::{self, Endpoint};
use blixard_api::volume::DiskFormat;
use blixard_api::{ProjectStr, VolumeId};
use blixard_images::extents;
use blixard_policy::Action;

use super::transfer::{RETRY_AFTER_S, located, question};
use crate::byte_stream::ByteStream;
use crate::images::save;
use crate::operations::kept_disks::check_stopped;
use crate::operations::progress::Step;
use crate::operations::{Api, Call, Failure, Operation, Replied, Reply};
use crate::state::{NodeId, State, VmRecord, VolumeRefusal};

impl Operation for endpoint::ExportVolume {
    type Options = DiskFormat;

    async fn run(cx: &Call<Self>, format: DiskFormat, (): ()) -> Replied<ByteStream> {
        let api = &cx.api;
        let _step = api.controls.progress.enter(Step::CopyDisk);
        let found = located(api, &cx.project, &cx.name, None).await?;
        super::parts::check_whole(&api.consensus.replica().state(), &found.0)?;
        match found {
            (volume, _) if !volume.exists => Err(VolumeRefusal::Empty(volume.name.clone()).into()),
            (volume, node) if node == api.consensus.node() => volume_here(api, volume.id, format).await,
            (volume, node) => {
                let path = with_format(Self.path((&cx.project, &volume.id.to_string())), format);
                api.forward_stream("the volume is on", node, question(path)).await
            }
        }
    }
}

impl Operation for endpoint::ExportVmDisk {
    type Options = DiskFormat;

    async fn run(cx: &Call<Self>, format: DiskFormat, (): ()) -> Replied<ByteStream> {
        let api = &cx.api;
        let _step = api.controls.progress.enter(Step::CopyDisk);
        api.catch_up().await?;
        let vm = api.find_newest(&cx.project, &cx.name).await?;
        // A policy that keeps the content of volumes in the cluster must also keep that of disks.
        cx.caller.need_for(Action::VolumeExport, &vm.name, &vm.spec.labels)?;
        let disk = disk_of(&api.consensus.replica().state(), &vm)?;
        match disk {
            None if format == DiskFormat::Raw => Err(VolumeRefusal::Empty(vm.name.clone()).into()),
            None => Ok(Reply::new(ByteStream::Whole(extents::nothing().into()))),
            Some((id, node)) if node == api.consensus.node() => volume_here(api, id, format).await,
            Some((_, node)) => {
                let path = with_format(Self.path((&cx.project, &vm.id.to_string())), format);
                api.forward_stream("the disk is on", node, question(path)).await
            }
        }
    }
}

fn with_format(path: String, format: DiskFormat) -> String {
    if format == DiskFormat::Raw { path } else { format!("{path}?format={}", format.word()) }
}

/// The id by which the agent knows the disk of a stopped VM, and its node. `None` if the VM has no disk.
fn disk_of(state: &State, vm: &VmRecord) -> Result<Option<(VolumeId, NodeId)>, Failure> {
    check_stopped(vm)?;
    state.check_not_staged(&vm.project, vm.id, &vm.name)?;
    if vm.awaited_image().is_some() || vm.unlisted_since > 0 {
        let text = format!("the disk of the VM {:?} is being replaced or moved", vm.name);
        return Err(Failure::conflict(text).suggest("try again when that has ended"));
    }
    Ok(match state.own_disk(vm) {
        Some(own) if !own.exists && own.copy_of.is_some() => {
            return Err(VolumeRefusal::Empty(vm.name.clone()).into());
        }
        Some(own) => own.node.filter(|_| own.exists).map(|node| (own.id, node)),
        None if vm.root_volume().is_some() || !vm.has_volume => None,
        None => Some((VolumeId::from_untyped(vm.id), vm.node)),
    })
}

/// Sends the disk of a VM to another member.
pub(crate) async fn disk_here(
    api: &Api,
    project: &ProjectStr,
    vm: &str,
    format: DiskFormat,
) -> Replied<ByteStream> {
    let vm = api.find_newest(project, vm).await?;
    let disk = disk_of(&api.consensus.replica().state(), &vm)?;
    let Some((id, _)) = disk.filter(|(_, node)| *node == api.consensus.node()) else {
        return Err(Failure::conflict(format!("the disk of {:?} is not on this node", vm.name)).retryable());
    };
    volume_here(api, id, format).await
}

pub(crate) async fn volume_here(api: &Api, id: VolumeId, format: DiskFormat) -> Replied<ByteStream> {
    let place = api.importer.begin_export().ok_or_else(|| {
        Failure::unavailable("the node of the volume already exports as many volumes as it can")
            .suggest("try again when one of them has ended")
            .retry_after(RETRY_AFTER_S)
    })?;
    let disk = api.ask_agent(move |agent| agent.export_volume(id)).await?;
    let mut disk = File::from(disk);
    let cannot = |error: io::Error| Failure::internal(format!("cannot read the volume: {error}"));
    // This also tells the size of a block device.
    let bytes = disk.seek(SeekFrom::End(0)).map_err(cannot)?;
    disk.rewind().map_err(cannot)?;
    // The agent's copy takes room until the file is closed, so the export ends if the client stops reading.
    let mut parts = save::send("the export of a volume", move |out| {
        let written = match format {
            DiskFormat::Raw => io::copy(&mut disk.take(bytes), out).and_then(|_| out.flush()),
            DiskFormat::Sparse => extents::pack(&disk, true, out),
            DiskFormat::Digest => extents::pack(&disk, false, out),
        };
        drop(place);
        written
    });
    let parts = futures::stream::poll_fn(move |context| parts.poll_recv(context));
    Ok(Reply::new(ByteStream::sized(parts, (format == DiskFormat::Raw).then_some(bytes))))
}
