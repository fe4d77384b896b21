//! Begins and cancels the moves of volumes and disks between storages.

use blixard_api::storage::{MoveVolume, Moving, named};
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_api::{VmId, VolumeId, endpoint};
use http::StatusCode;

use crate::operations::{Call, Context, Failure, Input, Operation, Replied, lookup, volumes};
use crate::state::storage::{NewStorageMove, StorageCommand};
use crate::state::{Answer, Key, NodeId, Refusal, Resource, State, VolumeRefusal};

/// What is moved, and where it is.
struct Subject {
    resource: Resource,
    id: VmId,
    storage: Option<String>,
    node: Option<NodeId>,
}

/// The move of the volume or the VM with this id.
pub(in crate::operations) fn moving(state: &State, id: VmId) -> Option<Moving> {
    state.storage_move_of(id).map(|copy| Moving {
        storage: copy.storage_name().to_owned(),
        started_at_ms: copy.created_at_ms,
        problem: copy.problem.clone(),
    })
}

impl Operation for endpoint::MoveVolume {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<MoveVolume>) -> Replied<NamedVolume> {
        change_volume(cx, body.bytes(), Some(body.value()?)).await
    }
}

impl Operation for endpoint::CancelVolumeMove {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<NamedVolume> {
        change_volume(cx, &[], None).await
    }
}

impl Operation for endpoint::MoveVmDisk {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<MoveVolume>) -> Replied<VmView> {
        change_disk(cx, body.bytes(), Some(body.value()?)).await
    }
}

impl Operation for endpoint::CancelVmDiskMove {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<VmView> {
        change_disk(cx, &[], None).await
    }
}

async fn change_volume(cx: &Context, body: &[u8], wanted: Option<MoveVolume>) -> Replied<NamedVolume> {
    let (api, project) = (&cx.api, &cx.project);
    let (revision, done) = match cx.recall(body)? {
        (_, Some(kept)) => kept,
        (key, None) => {
            api.catch_up().await?;
            let volume =
                api.find_volume(project, &cx.name).await.map_err(|failure| of_vm(&cx.name, failure))?;
            let (resource, storage) = (Resource::Volume(volume.id), volume.storage.clone());
            let subject = Subject { resource, id: volume.id.untyped(), storage, node: volume.node };
            change(cx, key, subject, wanted).await?
        }
    };
    let volume = {
        let state = api.consensus.replica().state();
        // The request may have the id that the volume had before the move.
        let moved = if let Answer::Volume(copy) = done { state.volume(copy.id).cloned() } else { None };
        lookup::volume(&state, project, &cx.name)
            .or_else(|failure| moved.filter(|it| !it.is_move).ok_or(failure))?
    };
    api.volume_answer(StatusCode::OK, revision, Answer::Volume(volume))
}

/// Helps a user who has given the name of a VM for that of a volume.
fn of_vm(name: &str, failure: Failure) -> Failure {
    if failure.status != StatusCode::NOT_FOUND {
        return failure;
    }
    failure.suggest(format!("blixard volume ls lists the volumes; the disk of a VM is vm:{name}"))
}

async fn change_disk(cx: &Context, body: &[u8], wanted: Option<MoveVolume>) -> Replied<VmView> {
    let (api, project) = (&cx.api, &cx.project);
    let (revision, _) = match cx.recall(body)? {
        (_, Some(kept)) => kept,
        (key, None) => {
            api.catch_up().await?;
            let vm = api.find(project, &cx.name)?;
            // With a volume of its user at `/`, the VM has no disk, and the state refuses the move.
            let has_disk = vm.has_own_volume || vm.root_volume().is_none();
            let (storage, node) = (vm.spec.storage.clone(), has_disk.then_some(vm.node));
            change(cx, key, Subject { resource: Resource::Vm(vm.id), id: vm.id, storage, node }, wanted)
                .await?
        }
    };
    api.vm_answer(revision, Answer::Vm { vm: api.find(project, &cx.name)?, created: false })
}

/// Begins the `wanted` move, or else cancels one. A move that is under way or complete may be asked for
/// again, so that a client can wait for it after an interruption.
async fn change(
    cx: &Context,
    key: Option<Key>,
    subject: Subject,
    wanted: Option<MoveVolume>,
) -> Result<(u64, Answer), Failure> {
    let (api, project, of) = (&cx.api, cx.project.clone(), subject.id);
    let command = match wanted {
        None => StorageCommand::CancelMove { project, of },
        Some(MoveVolume { storage, node }) => {
            let node = match node {
                Some(name) => Some(api.node_id(&name).await?),
                None => None,
            };
            if is_repeated(&api.consensus.replica().state(), &subject, &storage, node) {
                api.check_now(cx.expected()?, subject.resource).await?;
                return Ok((api.consensus.replica().state().revision(), Answer::Done));
            }
            let node = node.or_else(|| tied_node(&api.consensus.replica().state(), of, &storage));
            let id = VolumeId::from_parts(api.consensus.clock().now_ms(), rand::random());
            StorageCommand::Move(NewStorageMove { id, project, of, storage, node })
        }
    };
    let (revision, outcome) = api.propose_raw(key, cx.guarded(subject.resource, command.into())?).await?;
    Ok((revision, outcome.map_err(failure)?))
}

/// The node for a volume that becomes local, unless it has a VM, whose node the state chooses.
fn tied_node(state: &State, of: VmId, storage: &str) -> Option<NodeId> {
    let volume = state.volume(VolumeId::from_untyped(of)).filter(|_| named(Some(storage)).is_none())?;
    let has_no_vm = state.users_of(&volume.project, &volume.name).next().is_none();
    state.tied_node(&volume.project, &volume.name).filter(|_| has_no_vm)
}

fn is_repeated(state: &State, subject: &Subject, storage: &str, node: Option<NodeId>) -> bool {
    let (is, on) = state
        .storage_move_of(subject.id)
        .map_or((&subject.storage, subject.node), |it| (&it.storage, it.node));
    let has_no_disk = on.is_none() && matches!(subject.resource, Resource::Vm(_));
    !has_no_disk && is.as_deref() == named(Some(storage)) && (node.is_none() || node == on)
}

fn failure(refusal: Refusal) -> Failure {
    match refusal {
        Refusal::Volume(VolumeRefusal::InUse { volume, vm }) => {
            Failure::conflict(format!("the volume {volume:?} cannot be moved while the VM {vm:?} uses it"))
                .suggest(format!("blixard stop {vm}"))
        }
        other => volumes::refusals::volume_failure(other),
    }
}
