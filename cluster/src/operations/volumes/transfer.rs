//! The content of named volumes: import, and restoring the disk of a VM from a snapshot. The node of the
//! volume does this; others forward the request.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::{AgentError, ProblemKind};
use blixard_api::endpoint::body::Empty;
use blixard_api::endpoint::{self, Endpoint};
use blixard_api::volume::{NamedVolume, RestoreSnapshot};
use blixard_api::{ProjectStr, VmId, VolumeId};
use blixard_images::sparse::SparseWriter;
use blixard_images::{Reserve, ext4_bytes, extents};
use http::Method;

use crate::byte_stream::ByteStream;
use crate::errors::chain;
use crate::images::FREE_BYTES_MIN;
use crate::images::upload::upload;
use crate::member_client::Question;
use crate::operations::kept_disks::check_stopped;
use crate::operations::progress::Step;
use crate::operations::vms::disk_image;
use crate::operations::{Api, Call, Failure, Input, Operation, Replied, Reply, Shared, volumes};
use crate::state::{Expected, NodeId, Resource, VmRecord, VolumeRecord, VolumeRefusal};

/// Longest time until another node answers. It may have to copy a whole disk first.
const ANSWER_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// Longest wait until the agent knows a new volume, and until it reports the imported one.
const REPORT_MAX: Duration = Duration::from_secs(30);
const PLAN_PAUSE: Duration = Duration::from_millis(20);
/// Seconds after which a client may retry an export or import that found no free place.
pub(super) const RETRY_AFTER_S: u32 = 10;
/// How many bytes of an import are written between two looks at the free space.
const STEP: u64 = 1 << 20;

/// The volume about which another member asks this node.
pub(crate) async fn find_here(
    api: &Api,
    project: &ProjectStr,
    name: &str,
) -> Result<Arc<VolumeRecord>, Failure> {
    let volume = api.find_volume(project, name).await?;
    if volume.node != Some(api.consensus.node()) {
        return Err(Failure::conflict(format!("the volume {name:?} is not on this node")).retryable());
    }
    Ok(volume)
}

impl Operation for endpoint::ImportVolume {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: ByteStream) -> Replied<NamedVolume> {
        let api = &cx.api;
        let _step = api.controls.progress.enter(Step::CopyDisk);
        let import = async {
            let (volume, node) = located(api, &cx.project, &cx.name, cx.expected()?).await?;
            check_import(&volume, body.length().unwrap_or(0))?;
            if node == api.consensus.node() {
                return import_here(api, &volume, body).await;
            }
            let path = Self.path((&cx.project, &volume.id.to_string()));
            api.forward_json("the volume is on", node, question(path).body(body)).await
        };
        api.remembered(cx.key(&[])?, import).await
    }
}

impl Operation for endpoint::RestoreSnapshot {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RestoreSnapshot>) -> Replied<Empty> {
        let (api, project) = (&cx.api, &cx.project);
        let _step = api.controls.progress.enter(Step::CopyDisk);
        let key = cx.key(body.bytes())?;
        let restore = async {
            let (volume, node) = located(api, project, &cx.name, cx.expected()?).await?;
            let RestoreSnapshot { vm, disk_only } = body.value()?;
            let vm = api.find_newest(project, &vm).await?;
            cx.caller.user().check_vm(&vm)?;
            check_not_run_since(api.earlier_intent(key.as_ref()), &vm)?;
            if !disk_only {
                super::parts::check_restore(&api.consensus.replica().state(), &vm, &volume)?;
            }
            if let Some(name) = vm.own_volume() {
                api.keep_intent(key.as_ref(), &(vm.id, vm.start)).await?;
                return super::own_disk::restore(api, &vm, name, &volume).await;
            }
            check_restore(api, &vm, &volume)?;
            api.check_exchange(&vm, volume.size_mib, None).await?;
            disk_image::ask_hooks(api, &vm, volume.base_image()).await?;
            api.keep_intent(key.as_ref(), &(vm.id, vm.start)).await?;
            if node == api.consensus.node() {
                return restore_here(api, &volume, vm.id).await;
            }
            let path = format!("{}?vm={}", Self.path((project, &volume.id.to_string())), vm.id);
            let reply = api.forward_json("the volume is on", node, question(path)).await?;
            // The client reads the VM next, which may have another image now.
            api.catch_up().await.ok();
            Ok(reply)
        };
        api.remembered(key.clone(), restore).await
    }
}

/// A volume and its node. The agent does the work without a command, so a condition is checked before.
pub(super) async fn located(
    api: &Api,
    project: &ProjectStr,
    name: &str,
    expected: Option<Expected>,
) -> Result<(Arc<VolumeRecord>, NodeId), Failure> {
    let volume = api.find_volume(project, name).await?;
    api.consensus.replica().state().check_not_staged(project, volume.id.untyped(), &volume.name)?;
    api.check_now(expected, Resource::Volume(volume.id)).await?;
    let node = volume.node.ok_or_else(|| VolumeRefusal::Empty(volume.name.clone()))?;
    Ok((volume, node))
}

pub(super) fn question(path: String) -> Question {
    Question::new(Method::POST, path).within(ANSWER_MAX)
}

fn check_import(volume: &VolumeRecord, length: u64) -> Result<(), Failure> {
    let name = &volume.name;
    if !volume.import || volume.exists {
        return Err(Failure::conflict(format!("the volume {name:?} has content already"))
            .suggest("import it under another name: blixard volume import NEW-NAME FILE"));
    }
    if length > volume.size_mib.saturating_mul(1 << 20) {
        return Err(too_large(volume));
    }
    Ok(())
}

fn too_large(volume: &VolumeRecord) -> Failure {
    Failure::too_large(format!("the disk is larger than the volume, which has {} MiB", volume.size_mib))
        .suggest("blixard volume import --size SIZE NEW-NAME FILE")
}

/// Refuses the repetition of a restore that may have been made, if it would replace what the VM has written
/// since. `first` is the VM of the first attempt, with the number of its newest start.
fn check_not_run_since(first: Option<(VmId, u64)>, vm: &VmRecord) -> Result<(), Failure> {
    if first.is_none_or(|first| first == (vm.id, vm.start)) {
        return Ok(());
    }
    let text = format!("the VM {:?} was started after an earlier request with this idempotency key", vm.name);
    Err(Failure::conflict(text).suggest("check its disk; to restore it again, use a new key"))
}

/// Checks whether this VM can get the content of the snapshot, as far as the state shows. The agent checks
/// again.
fn check_restore(api: &Api, vm: &VmRecord, volume: &VolumeRecord) -> Result<(), Failure> {
    let (name, from) = (&vm.name, &volume.name);
    if !volume.exists {
        return Err(VolumeRefusal::Empty(from.clone()).into());
    }
    if let Some(root) = vm.root_volume() {
        let text = format!("the VM {name:?} has its files on the volume {root:?}");
        return Err(Failure::conflict(text)
            .suggest(format!("blixard volume clone {from} NEW-NAME, and create a VM with -v NEW-NAME:/")));
    }
    if volume.node != Some(vm.node) || vm.unlisted_since > 0 {
        let state = api.consensus.replica().state();
        let of = |node| state.node(node).map_or("another node", |node| node.name.as_str());
        let there = volume.node.map_or("no node", of);
        let text = format!("{from:?} is on {there}, and the VM {name:?} on {}", of(vm.node));
        if volume.storage.is_some() {
            let step = format!("blixard volume clone --storage local --node {} {from} NEW-NAME", of(vm.node));
            return Err(
                Failure::conflict(text).suggest(format!("restore a snapshot of a local copy: {step}"))
            );
        }
        return Err(Failure::conflict(text)
            .suggest(format!("create a VM there with its content: blixard volume clone {from} NEW-NAME")));
    }
    check_stopped(vm)
}

pub(crate) async fn import_here(
    api: &Api,
    volume: &VolumeRecord,
    content: ByteStream,
) -> Replied<NamedVolume> {
    check_import(volume, 0)?;
    let place = api.importer.begin_disk().await.ok_or_else(|| {
        Failure::unavailable("the node of the volume already imports as many volumes as it can")
            .suggest("try again when one of them has ended")
            .retry_after(RETRY_AFTER_S)
    })?;
    let most = volume.size_mib.saturating_mul(1 << 20);
    let (source, moved) = upload(content);
    let folder = api.folder.clone();
    let received = tokio::task::spawn_blocking(move || {
        let disk = receive(source, Reserve::new(&folder, FREE_BYTES_MIN), &folder, most);
        drop(place);
        disk
    });
    let (received, ()) = tokio::join!(received, moved);
    let received = received.map_err(|error| Failure::internal(format!("cannot receive a disk: {error}")))?;
    let disk = received.map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => too_large(volume),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            Failure::no_capacity(format!("cannot store the disk: {error}"))
                .suggest("remove images and volumes that are no longer needed")
        }
        io::ErrorKind::TimedOut => Failure::timeout(error.to_string()),
        io::ErrorKind::InvalidData => Failure::field("body", "bad_format", error.to_string())
            .suggest("make one: mkfs.ext4 -d FOLDER FILE SIZE"),
        io::ErrorKind::UnexpectedEof => Failure::malformed(format!("the disk is not complete: {error}"))
            .suggest("export it again, and check the exit code of the export"),
        io::ErrorKind::InvalidInput => {
            Failure::malformed(format!("the disk is damaged: {error}")).suggest("send it again")
        }
        _ => Failure::internal(format!("cannot store the disk: {}", chain(&error))),
    })?;
    let id = volume.id;
    hand_over(api, id, disk).await?;
    // The volume is on disk. The state learns it from the next report, and VMs can use it from then on. If
    // that takes long, the import has succeeded anyway.
    let reported = api.wait_until(REPORT_MAX, |state| {
        state.volume(id).is_some_and(|volume| !volume.exists).then(|| "the import is not reported".into())
    });
    reported.await.ok();
    let state = api.consensus.replica().state();
    let volume = state.volume(id).map_or(volume, |volume| volume.as_ref());
    let response = Reply::at(state.revision(), volumes::view(&state, volume));
    Ok(response.tagged(Some(volume.generation)))
}

/// Gives the agent the content of a volume. A small disk can arrive before the plan that has the volume.
async fn hand_over(api: &Api, id: VolumeId, disk: File) -> Result<(), Failure> {
    let (disk, deadline) = (Arc::new(disk), Instant::now() + REPORT_MAX);
    loop {
        let disk = Arc::clone(&disk);
        match api.ask_agent(move |agent| Ok(agent.import_volume(id, &disk))).await? {
            Err(AgentError::Refused(problem))
                if problem.kind == ProblemKind::NotFound
                    && Instant::now() < deadline
                    && api.consensus.replica().state().volume(id).is_some() =>
            {
                tokio::time::sleep(PLAN_PAUSE).await;
            }
            imported => return Ok(imported?),
        }
    }
}

/// Stores a disk in a file without a name, which disappears with its last descriptor. The log of the cluster
/// is on the same file system, so `reserve` stays free.
fn receive(mut source: impl Read, reserve: Reserve, folder: &Path, most: u64) -> io::Result<File> {
    let start = first_block(&mut source)?;
    let is_sparse = start.starts_with(&extents::MAGIC);
    let needed = if is_sparse { None } else { Some(file_system_bytes(&start, most)?) };
    let (source, file) = (io::Cursor::new(start).chain(source), tempfile::tempfile_in(folder)?);
    let mut disk = if is_sparse {
        receive_sparse(source, reserve, file, most)
    } else {
        receive_raw(source, reserve, file, most)
    }?;
    disk.rewind()?;
    let needed = needed.map_or_else(|| file_system_bytes(&first_block(&mut disk)?, most), Ok)?;
    let length = disk.metadata()?.len();
    if length < needed {
        let text = format!("it ends after {length} bytes, and its file system has {needed}");
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
    }
    disk.rewind()?;
    Ok(disk)
}

fn first_block(source: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut start = vec![];
    source.take(4096).read_to_end(&mut start)?;
    Ok(start)
}

fn file_system_bytes(start: &[u8], most: u64) -> io::Result<u64> {
    match ext4_bytes(start) {
        None => {
            let text = "the disk has no ext4 file system at its beginning (partitions are not possible)";
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
        Some(bytes) if bytes > most => Err(io::ErrorKind::FileTooLarge.into()),
        Some(bytes) => Ok(bytes),
    }
}

fn receive_sparse(mut source: impl Read, mut reserve: Reserve, disk: File, most: u64) -> io::Result<File> {
    extents::unpack(&mut source, &disk, most, &mut |bytes| reserve.take(bytes))?;
    Ok(disk)
}

fn receive_raw(source: impl Read, mut reserve: Reserve, file: File, most: u64) -> io::Result<File> {
    let mut source = source.take(most.saturating_add(1));
    let mut disk = SparseWriter::new(file);
    let mut length = 0;
    loop {
        reserve.take(STEP)?;
        match io::copy(&mut source.by_ref().take(STEP), &mut disk)? {
            0 => break,
            more => length += more,
        }
    }
    if length > most {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    disk.flush()?;
    disk.finish()
}

pub(crate) async fn restore_here(api: &Shared, volume: &VolumeRecord, vm: VmId) -> Replied<Empty> {
    let (id, image, project) = (volume.id, volume.base_image().cloned(), volume.project.clone());
    let advice = "stop the VM first: blixard stop VM";
    disk_image::with_image(api, vm, image, project, advice, move |agent| agent.restore_volume(id, vm))
        .await?;
    api.await_kept().await;
    Ok(Reply::new(Empty {}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_leaves_part_of_the_disk_free() {
        let folder = tempfile::tempdir().unwrap();
        let mut disk = vec![1; 4 << 20];
        disk[1024 + 4..1024 + 8].copy_from_slice(&4096_u32.to_le_bytes());
        disk[1024 + 24..1024 + 28].fill(0);
        disk[1024 + 0x38..1024 + 0x3a].copy_from_slice(&[0x53, 0xef]);
        let receive = |free_bytes| {
            let reserve = Reserve::new(folder.path(), free_bytes);
            super::receive(disk.as_slice(), reserve, folder.path(), 4 << 20).map_err(|error| error.kind())
        };
        assert_eq!(receive(1).unwrap().metadata().unwrap().len(), 4 << 20);
        assert_eq!(receive(u64::MAX).unwrap_err(), io::ErrorKind::StorageFull);
    }
}
