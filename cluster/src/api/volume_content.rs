//! The content of named volumes: export, import, and restoring the disk of a VM from a snapshot. The node of
//! the volume does this; others forward the request.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{self, Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use blixard_api::VmId;
use blixard_api::volume::RestoreSnapshot;
use blixard_images::sparse::SparseWriter;
use blixard_images::{Reserve, ext4_bytes};

use super::error::Failure;
use super::progress::Step;
use super::query::Parameters;
use super::volumes::{check_stopped, next_step, question};
use super::{Api, Shared, answer, body, conditions, json, mutate, uploads};
use crate::errors::chain;
use crate::images::upload::upload;
use crate::images::{FREE_BYTES_MIN, save};
use crate::state::{Expected, NodeId, Resource, VmRecord, VolumeRecord, VolumeRefusal};

/// Longest time until another node answers. It may have to copy a whole disk first.
const ANSWER_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// Longest wait for the report about an imported volume.
const REPORT_MAX: Duration = Duration::from_secs(30);
/// Seconds after which a client may retry an export or import that found no free place.
const RETRY_AFTER_S: u32 = 10;
/// How many bytes of an import are written between two looks at the free space.
const STEP: u64 = 1 << 20;

/// The routes for other members: only volumes of this host.
pub fn of_this_host() -> Router<Shared> {
    Router::new().route("/v1/projects/{project}/volumes/{name}", post(asked))
}

async fn asked(
    State(api): State<Shared>,
    extract::Path((project, name)): extract::Path<(String, String)>,
    request: Request,
) -> Result<Response, Failure> {
    api.know(request.headers()).await?;
    let (name, verb) = name.split_once(':').unwrap_or((&name, ""));
    let volume = api.find_volume(&project, name).await?;
    if volume.node != Some(api.consensus.node()) {
        return Err(Failure::conflict(format!("the volume {name:?} is not on this node")).retryable());
    }
    match verb {
        "export" => export_here(&api, &volume).await,
        "import" => import_here(&api, &volume, request.into_body()).await,
        "restore" => {
            let vm = Parameters::of(request.uri(), &["vm"])?.value("vm", "the id of a VM")?;
            let vm = vm.ok_or_else(|| Failure::field("vm", "required", "is required"))?;
            restore_here(&api, volume.id, vm).await
        }
        _ => Err(Failure::malformed(format!("members do not forward {verb:?}"))),
    }
}

pub(super) async fn import(
    api: &Api,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    let _step = api.controls.progress.enter(Step::CopyDisk);
    let import = async {
        let (volume, node) = located(api, project, name, conditions::expected(&parts.headers)?).await?;
        check_import(&volume, uploads::announced(&parts.headers))?;
        if node == api.consensus.node() {
            return import_here(api, &volume, content).await;
        }
        forward(api, node, &path(&volume, "import"), content).await
    };
    api.remembered(mutate::key(&parts, &[])?, import).await
}

pub(super) async fn restore(
    api: &Api,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    let _step = api.controls.progress.enter(Step::CopyDisk);
    let bytes = body::read(&parts.headers, content).await?;
    let key = mutate::key(&parts, &bytes)?;
    let restore = async {
        let (volume, node) = located(api, project, name, conditions::expected(&parts.headers)?).await?;
        let RestoreSnapshot { vm } = body::parse(&bytes)?.complete()?;
        let vm = api.find_newest(project, &vm).await?;
        check_not_run_since(api.earlier_intent(key.as_ref()), &vm)?;
        check_restore(api, &vm, &volume)?;
        api.keep_intent(key.as_ref(), &(vm.id, vm.start)).await?;
        if node == api.consensus.node() {
            return restore_here(api, volume.id, vm.id).await;
        }
        forward(api, node, &format!("{}?vm={}", path(&volume, "restore"), vm.id), Body::empty()).await
    };
    api.remembered(key.clone(), restore).await
}

pub(super) async fn export(
    api: &Api,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    Parameters::of(request.uri(), &[])?;
    let _step = api.controls.progress.enter(Step::CopyDisk);
    match located(api, project, name, None).await? {
        (volume, _) if !volume.exists => Err(VolumeRefusal::Empty(volume.name.clone()).into()),
        (volume, node) if node == api.consensus.node() => export_here(api, &volume).await,
        (volume, node) => forward(api, node, &path(&volume, "export"), Body::empty()).await,
    }
}

/// A volume and its node. The agent does the work without a command, so a condition is checked before.
async fn located(
    api: &Api,
    project: &str,
    name: &str,
    expected: Option<Expected>,
) -> Result<(Arc<VolumeRecord>, NodeId), Failure> {
    let volume = api.find_volume(project, name).await?;
    api.check_now(expected, Resource::Volume(volume.id)).await?;
    let node = volume.node.ok_or_else(|| VolumeRefusal::Empty(volume.name.clone()))?;
    Ok((volume, node))
}

fn path(volume: &VolumeRecord, verb: &str) -> String {
    format!("/v1/projects/{}/volumes/{}:{verb}", volume.project, volume.id)
}

async fn forward(api: &Api, node: u64, path: &str, body: Body) -> Result<Response, Failure> {
    let request = question(Method::POST, path, body)?;
    api.pass_on_for("the volume is on", node, request, ANSWER_MAX).await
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
    if let Some(root) = vm.attachments.mounts.iter().find(|mount| mount.path == "/") {
        let text = format!("the VM {name:?} has its files on the volume {:?}", root.volume);
        return Err(Failure::conflict(text)
            .suggest(format!("blixard volume clone {from} NEW-NAME, and create a VM with -v NEW-NAME:/")));
    }
    if volume.node != Some(vm.node) || vm.unlisted_since > 0 {
        let state = api.consensus.replica().state();
        let of = |node| state.node(node).map_or("another node", |node| node.name.as_str());
        let there = volume.node.map_or("no node", of);
        let text = format!("{from:?} is on {there}, and the VM {name:?} on {}", of(vm.node));
        return Err(Failure::conflict(text)
            .suggest(format!("create a VM there with its content: blixard volume clone {from} NEW-NAME")));
    }
    check_stopped(vm)
}

async fn export_here(api: &Api, volume: &VolumeRecord) -> Result<Response, Failure> {
    let id = volume.id;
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
        let written = io::copy(&mut disk.take(bytes), out).map(drop);
        drop(place);
        written
    });
    let parts = futures::stream::poll_fn(move |context| parts.poll_recv(context));
    let mut response = Body::from_stream(parts).into_response();
    let octets = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, octets);
    response.headers_mut().insert(header::CONTENT_LENGTH, bytes.into());
    Ok(response)
}

async fn import_here(api: &Api, volume: &VolumeRecord, content: Body) -> Result<Response, Failure> {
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
        io::ErrorKind::StorageFull => Failure::no_capacity(format!("cannot store the disk: {error}"))
            .suggest("remove images and volumes that are no longer needed"),
        io::ErrorKind::TimedOut => Failure::timeout(error.to_string()),
        io::ErrorKind::InvalidData => Failure::field("body", "bad_format", error.to_string())
            .suggest("make one: mkfs.ext4 -d FOLDER FILE SIZE"),
        io::ErrorKind::UnexpectedEof => Failure::malformed(format!("the disk is not complete: {error}")),
        _ => Failure::internal(format!("cannot store the disk: {}", chain(&error))),
    })?;
    let id = volume.id;
    api.ask_agent(move |agent| agent.import_volume(id, &disk)).await?;
    // The volume is on disk. The state learns it from the next report, and VMs can use it from then on. If
    // that takes long, the import has succeeded anyway.
    let reported = api.wait_until(REPORT_MAX, |state| {
        state.volume(id).is_some_and(|volume| !volume.exists).then(|| "the import is not reported".into())
    });
    reported.await.ok();
    let state = api.consensus.replica().state();
    let volume = state.volume(id).map_or(volume, |volume| volume.as_ref());
    let response = answer(StatusCode::OK, state.revision(), &super::named_volumes::view(&state, volume));
    Ok(conditions::tagged(response, Some(volume.generation)))
}

/// Stores a disk in a file without a name, which disappears with its last descriptor. The log of the cluster
/// is on the same file system, so `reserve` stays free.
fn receive(mut source: impl Read, mut reserve: Reserve, folder: &Path, most: u64) -> io::Result<File> {
    let mut start = vec![];
    source.by_ref().take(4096).read_to_end(&mut start)?;
    match ext4_bytes(&start) {
        None => {
            let text = "the disk has no ext4 file system at its beginning (partitions are not possible)";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Some(bytes) if bytes > most => return Err(io::ErrorKind::FileTooLarge.into()),
        Some(_) => {}
    }
    let mut source = io::Cursor::new(start).chain(source).take(most.saturating_add(1));
    let mut disk = SparseWriter::new(tempfile::tempfile_in(folder)?);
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
    let mut disk = disk.finish()?;
    disk.rewind()?;
    Ok(disk)
}

async fn restore_here(api: &Api, volume: VmId, vm: VmId) -> Result<Response, Failure> {
    let restored = api.ask_agent(move |agent| agent.restore_volume(volume, vm)).await;
    restored.map_err(|failure| next_step(failure, "stop the VM first: blixard stop VM"))?;
    Ok(json(StatusCode::OK, &serde_json::json!({})))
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
