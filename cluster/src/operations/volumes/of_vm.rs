//! The snapshot of a VM with its volumes. An agent copies those disks of a VM at one instant that reach it in
//! one plan. So the node of the VM proposes all snapshots, and holds its next plan back meanwhile.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use blixard_api::application_spec::ONE_OFF;
use blixard_api::audit::Activity;
use blixard_api::volume::NamedVolume;
use blixard_api::{ProjectStr, VolumeId};
use blixard_workflow::plan::root::{LEFT_OUT_LABEL, data_volumes};
use blixard_workflow::snapshot::{PARTS_LABEL, is_blank, is_part, part_name, parts_of, written_volumes};
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};

use super::NAMED_LABEL;
use super::refusals::volume_failure;
use crate::byte_stream::ByteStream;
use crate::member_client::Question;
use crate::operations::audit::witness;
use crate::operations::authz::delegation::{as_node, carry};
use crate::operations::{Api, Failure, Replied, Shared};
use crate::state::{Command, NewVolume, NodeId, State, VmRecord, VolumeCommand, VolumeRecord};

/// The route of [`take_here`].
pub(crate) const PATH: &str = "/v1/vm-snapshots";

/// What the node of the VM is asked for.
#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    disk: NewVolume,
    /// The request, for the audit log.
    by: Option<Activity>,
}

/// The node of the VM, if this is a snapshot that must include volumes.
pub(super) fn node_for(state: &State, new: &NewVolume) -> Option<NodeId> {
    let vm = state.vm(new.copy_of.filter(|_| new.snapshot && !new.labels.contains_key(PARTS_LABEL))?)?;
    (!written_volumes(&vm.attachments).is_empty()).then_some(vm.node)
}

/// The volumes that the snapshot of a VM includes.
pub(super) fn volumes<'a>(state: &'a State, vm: &VmRecord) -> Vec<&'a Arc<VolumeRecord>> {
    let named = written_volumes(&vm.attachments).into_iter();
    let all = named.filter_map(|name| state.volume_named(&vm.project, name));
    all.filter(|volume| {
        let is_one_off = |name: &str| {
            let mut users = state.users_of(&volume.project, &volume.name);
            users.any(|user| user.name == name && user.spec.labels.contains_key(ONE_OFF))
        };
        let shown = super::view(state, volume);
        is_part((&vm.name, &vm.attachments), &shown, is_one_off) && (vm.holds_volumes() || !is_blank(&shown))
    })
    .collect()
}

/// Creates the snapshot `disk` with its parts. `node` is that of [`node_for`].
pub(super) async fn take(api: &Shared, node: NodeId, disk: NewVolume) -> Replied<NamedVolume> {
    let order = Order { disk, by: witness::present() };
    if node == api.consensus.node() {
        return take_here(api, order).await;
    }
    let json = serde_json::to_vec(&order).map_err(|_| Failure::internal("cannot encode the snapshot"))?;
    let body = ByteStream::new(futures::stream::iter([io::Result::Ok(json.into())]));
    let question = Question::new(Method::POST, PATH).header("content-type", Some("application/json"));
    let reply = match api.forward_json("the VM is on", node, question.body(body)).await {
        Err(failure) if failure.status == StatusCode::NOT_FOUND && failure.body.error != "not_found" => {
            let text = "the node of the VM has yet to be upgraded, and cannot save its volumes at the instant of its disk";
            return Err(Failure::conflict(text).suggest("upgrade that node, or add --disk-only"));
        }
        other => other?,
    };
    // The client reads the snapshot next.
    api.catch_up().await.ok();
    Ok(reply)
}

/// The same on the node of the VM.
pub(crate) async fn take_here(api: &Shared, Order { disk, by }: Order) -> Replied<NamedVolume> {
    let api = Arc::clone(api);
    // A client that goes away must not leave parts without their disk.
    let work = tokio::spawn(carry(async move { witness::on_behalf(by, propose_all(&api, disk)).await }));
    work.await.map_err(|error| Failure::internal(error.to_string()))?
}

async fn propose_all(api: &Api, mut disk: NewVolume) -> Replied<NamedVolume> {
    let _held = api.local.hold_plans().await;
    let parts = add_parts(api, &mut disk)?;
    let names: Vec<String> = parts.iter().map(|part| part.name.clone()).collect();
    let (id, project) = (disk.id, disk.project.clone());
    let create =
        |new: NewVolume| api.propose_volume(None, Command::Volume(VolumeCommand::Create(Box::new(new))));
    // The disk comes last, so a snapshot that is listed has all its parts.
    let all = async {
        for part in parts {
            create(part).await?;
        }
        create(disk).await
    };
    match all.await {
        Ok((revision, done)) => {
            api.know(revision).await?;
            api.volume_answer(StatusCode::CREATED, revision, done)
        }
        Err(failure) => {
            if api.catch_up().await.is_ok() && api.consensus.replica().state().volume(id).is_none() {
                as_node(delete(api, &project, names)).await.ok();
            }
            Err(failure)
        }
    }
}

/// Returns the parts that are to be created, and names them in the labels of the disk.
fn add_parts(api: &Api, disk: &mut NewVolume) -> Result<Vec<NewVolume>, Failure> {
    let state = api.consensus.replica().state();
    state.check_new_volume(disk).map_err(volume_failure)?;
    // A repeated request finds its snapshot.
    let Some(vm) = disk.copy_of.and_then(|id| state.vm(id)).filter(|_| state.volume(disk.id).is_none())
    else {
        return Ok(vec![]);
    };
    if api.elsewhere(vm).is_some() {
        return Err(Failure::conflict(format!("the VM {:?} has moved to another node", vm.name)).retryable());
    }
    let (volumes, data) = (volumes(&state, vm), data_volumes(&vm.attachments));
    let names: Vec<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    let left_out: Vec<&str> = data.iter().map(|it| it.as_str()).filter(|it| !names.contains(it)).collect();
    disk.labels.insert(PARTS_LABEL.to_owned(), names.join(" "));
    if !left_out.is_empty() {
        disk.labels.insert(LEFT_OUT_LABEL.to_owned(), left_out.join(" "));
    }
    let part = |volume: &Arc<VolumeRecord>| {
        let named = (!data.contains(&volume.name)).then(|| (NAMED_LABEL.to_owned(), vm.name.clone()));
        NewVolume {
            id: VolumeId::from_parts(api.consensus.clock().now_ms(), rand::random()),
            name: part_name(&volume.name, disk.id),
            labels: BTreeMap::from_iter(named),
            copy_of: Some(volume.id.untyped()),
            size_mib: None,
            node: None,
            storage: None,
            ..disk.clone()
        }
    };
    Ok(volumes.into_iter().map(part).collect())
}

/// Deletes the parts of a deleted snapshot.
pub(super) async fn delete_parts(api: &Api, disk: &VolumeRecord) -> Result<(), Failure> {
    let names = parts_of(&disk.labels, disk.id).filter(|_| disk.snapshot).map(|(_, part)| part).collect();
    delete(api, &disk.project, names).await
}

async fn delete(api: &Api, project: &ProjectStr, names: Vec<String>) -> Result<(), Failure> {
    for name in names {
        let found = api.consensus.replica().state().volume_named(project, &name).map(|part| part.id);
        if let Some(id) = found {
            let command = VolumeCommand::Delete { id, snapshots: false, if_generation: None };
            api.propose(None, Command::Volume(command)).await?;
        }
    }
    Ok(())
}
