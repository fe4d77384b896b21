//! Gives a VM the image of a snapshot or a kept disk together with that disk.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{AgentError, BlobRef};
use blixard_api::vm::VmSpec;
use blixard_api::{ProjectName, ProjectStr, VmId};
use blixard_ipc::IpcError;
use http::StatusCode;
use serde_json::json;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::host::Agent;
use crate::operations::authz::Grant;
use crate::operations::error::next_step;
use crate::operations::vm_admission::{Admitted, admit};
use crate::operations::{Api, Failure, Shared};
use crate::state::content::disk_image::DiskImage;
use crate::state::{Command, ImageRecord, Refusal, VmChange, VmRecord, VmUpdate};

/// How often the change of the image is tried once the VM has the disk, and the time between two tries.
const TRIES_MAX: usize = 10;
const TRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the agent may take to hear of a VM. One that is created without a start is stopped at once.
const PLAN_TIME_MAX: Duration = Duration::from_secs(10);
/// How much of an image is read to recognise its file system.
const HEAD: usize = 2048;

/// Asks the hooks of the node that has received the request, if the VM would get another image.
pub(in crate::operations) async fn ask_hooks(
    api: &Api,
    vm: &VmRecord,
    image: Option<&DiskImage>,
) -> Result<(), Failure> {
    let name = image.and_then(|image| api.consensus.replica().state().image_to_return_to(vm, image));
    let Some(image) = name else { return Ok(()) };
    let update = VmUpdate {
        name: vm.name.clone(),
        spec: VmSpec { image, ..VmSpec::clone(&vm.spec) },
        attachments: vm.shown_attachments().into_owned(),
        renew_image: true,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    api.before_update(vm, &update, Some(vm.generation)).await
}

/// Lets the exchanges of one VM take turns, because its record notes only one.
#[derive(Default)]
pub(crate) struct Exchanges(Mutex<BTreeMap<VmId, Arc<Mutex<()>>>>);

impl Exchanges {
    async fn turn(&self, vm: VmId) -> OwnedMutexGuard<()> {
        let mut locks = self.0.lock().await;
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        let lock = Arc::clone(locks.entry(vm).or_default());
        drop(locks);
        lock.lock_owned().await
    }
}

/// Runs `exchange`, which gives a VM of this node another disk, and changes the VM's image. If that
/// change is not possible, the VM keeps its disk. `project` is that of the other disk. `advice` is the next
/// step if the agent refuses.
pub(in crate::operations) async fn with_image(
    api: &Shared,
    vm: VmId,
    image: Option<DiskImage>,
    project: ProjectName,
    advice: &'static str,
    exchange: impl FnOnce(&dyn Agent) -> Result<(), AgentError> + Send + 'static,
) -> Result<(), Failure> {
    let turn = api.controls.exchanges.turn(vm).await;
    // After that time, the agent's refusal names the cause.
    tokio::time::timeout(PLAN_TIME_MAX, api.local.until_reported(vm)).await.ok();
    let mut differs = false;
    if let Some(image) = &image {
        api.catch_up().await?;
        differs = prepare(api, vm, image, &project).await?.is_some();
    }
    let earlier = api.consensus.replica().state().vm(vm).and_then(|vm| vm.awaited_image().cloned());
    let image = image.filter(|_| differs || earlier.is_some());
    let api = Arc::clone(api);
    // The task continues if the client leaves between the changes.
    let all = tokio::spawn(async move {
        let _turn = turn;
        if image.is_some() {
            note_exchange(&api, vm, image.as_ref()).await?;
        }
        if let Err(error) = api.ask_agent(move |agent| Ok(exchange(agent))).await? {
            // An agent that has not replied may have exchanged the disk.
            if matches!(error, AgentError::Refused(_) | AgentError::Unreachable(IpcError::Connect { .. })) {
                note_exchange(&api, vm, earlier.as_ref()).await?;
            } else if image.is_none() && api.consensus.replica().state().standby_of(vm).is_some() {
                api.note_given_disk(vm).await?;
            }
            return Err(next_step(error.into(), advice));
        }
        let changed = match &image {
            Some(image) => change(&api, vm, image, &project).await,
            None => Ok(()),
        };
        changed.and(api.note_given_disk(vm).await)?;
        note_exchange(&api, vm, None).await
    });
    all.await.map_err(|error| Failure::internal(format!("the exchange of a disk failed: {error}")))?
}

/// Like [`with_image`], for a VM whose disk is a volume. `replace` proposes the volume that takes its place.
pub(in crate::operations) async fn with_volume(
    api: &Shared,
    vm: &VmRecord,
    image: Option<DiskImage>,
    replace: impl Future<Output = Result<(), Failure>> + Send + 'static,
) -> Result<(), Failure> {
    let (id, project) = (vm.id, vm.project.clone());
    let turn = api.controls.exchanges.turn(id).await;
    api.catch_up().await?;
    let earlier = api.consensus.replica().state().vm(id).and_then(|vm| vm.awaited_image().cloned());
    let differs = match &image {
        Some(image) => prepare(api, id, image, &project).await?.is_some(),
        None => false,
    };
    let (api, image) = (Arc::clone(api), image.filter(|_| differs || earlier.is_some()));
    // The task continues if the client leaves between the changes.
    let all = tokio::spawn(async move {
        let _turn = turn;
        if image.is_some() {
            note_exchange(&api, id, image.as_ref()).await?;
        }
        if let Err(failure) = replace.await {
            // Without a result from the leader, the volume may have been replaced.
            if failure.status != StatusCode::SERVICE_UNAVAILABLE {
                note_exchange(&api, id, earlier.as_ref()).await?;
            }
            return Err(failure);
        }
        if let Some(image) = &image {
            change(&api, id, image, &project).await?;
        }
        note_exchange(&api, id, None).await
    });
    all.await.map_err(|error| Failure::internal(format!("the exchange of a disk failed: {error}")))?
}

/// Records the image of a disk that the VM may have, which keeps it from starting. `None` lets it start.
async fn note_exchange(api: &Api, id: VmId, image: Option<&DiskImage>) -> Result<(), Failure> {
    let epoch =
        api.consensus.replica().state().vm(id).filter(|vm| vm.awaited_image() != image).map(|vm| vm.epoch);
    if let Some(epoch) = epoch {
        let change = VmChange::Exchange(image.cloned().map(Box::new));
        api.propose(None, Command::Vm { id, epoch, change }).await?;
    }
    Ok(())
}

async fn change(api: &Api, vm: VmId, image: &DiskImage, project: &ProjectStr) -> Result<(), Failure> {
    for _ in 1..TRIES_MAX {
        if try_change(api, vm, image, project).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(TRY_PAUSE).await;
    }
    try_change(api, vm, image, project).await.map_err(|failure| {
        let text = format!("the VM has not got the image of its disk: {}", failure.body.message);
        tracing::warn!(%vm, image = %image.blob.digest, "{text}");
        Failure::conflict(text).suggest(format!("blixard update --now --image {} {vm}", image.blob.digest))
    })
}

async fn try_change(api: &Api, vm: VmId, image: &DiskImage, project: &ProjectStr) -> Result<(), Failure> {
    match prepare(api, vm, image, project).await? {
        Some(command) => Ok(api.propose_admitted(None, command).await?.1.map(drop)?),
        None => Ok(()),
    }
}

/// The checked command that gives a VM this image; `None` if it has it.
async fn prepare(
    api: &Api,
    id: VmId,
    image: &DiskImage,
    project: &ProjectStr,
) -> Result<Option<Admitted<Command>>, Failure> {
    let (vm, name, is_known) = {
        let state = api.consensus.replica().state();
        let vm = state.vm(id).cloned().ok_or(Refusal::NoVm)?;
        let Some(name) = state.image_to_return_to(&vm, image) else { return Ok(None) };
        let is_known = state.image_in(&vm.project, &name).is_some();
        (vm, name, is_known)
    };
    if !is_known {
        register(api, &vm, image.blob, project).await?;
    }
    let mut update = api.patched(&vm, &json!({ "spec": { "image": name } }))?;
    // A guest must not continue with the image of another disk.
    update.restart_grace_ms = (!vm.has_ended()).then(|| vm.spec.grace_ms(None));
    if update.renew_kernel {
        api.ensure_kernel(&vm.project, &update.spec).await?;
    }
    api.ensure_readable(&vm.project, &name, update.spec.kernel.as_deref()).await?;
    let state = api.consensus.replica().state();
    state.updated(id, &update, None)?;
    // The image belongs to the disk, so it needs no right of the caller.
    Ok(Some(admit(&Grant::NODE, &state, update, &*vm)?.command(id, Some(vm.generation))))
}

/// Records the image below a kept disk under its digest. The disk may come from another project, or be newer
/// than a restored backup. If no record has the image's settings, it gets those of the VM's present image.
async fn register(api: &Api, vm: &VmRecord, blob: BlobRef, project: &ProjectStr) -> Result<(), Failure> {
    let (blobs, digest) = (api.importer.blobs().clone(), blob.digest);
    let head = tokio::task::spawn_blocking(move || {
        let mut head = vec![0; HEAD];
        blobs.open(digest).ok()?.read_exact(&mut head).ok().map(|()| head)
    });
    let head = head.await.ok().flatten().ok_or_else(|| {
        Failure::conflict(format!(
            "the disk holds changes to the image {digest}, which its node does not have"
        ))
        .suggest("pull or import that image, and try again")
    })?;
    let record = {
        let state = api.consensus.replica().state();
        let same = state.image_in(project, &digest.to_string());
        let model = same.cloned().or_else(|| state.record_of_image(vm));
        let config = model.map(|image| image.config.clone()).unwrap_or_default();
        let fs = if blixard_images::ext4_bytes(&head).is_some() { "ext4" } else { "erofs" };
        ImageRecord::unnamed(&vm.project, blob, fs, config, api.consensus.clock().now_ms())
    };
    api.propose(None, Command::PutImage(Box::new(record))).await.map(drop)
}
