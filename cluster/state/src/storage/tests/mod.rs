//! Tests of storages. Each command runs in a `World`, whose hosts follow their plans.

mod disks;
mod following;
mod random;
mod recovery;
mod storage_move;
mod storages;
mod world;

use std::sync::Arc;

use blixard_api::attachments::Mount;
use blixard_api::vm::VmSpec;

use self::world::World;
use super::{NewStorageMove, StorageCommand, StorageRefusal};
use crate::testing::{create, id, volume_id};
use crate::{Command, NewVolume, NodeChange, NodeId, Outcome, Refusal, VmRecord, VmUpdate, VolumeCommand};

/// Mounts as `VOLUME[:ro][:STORAGE]`. A volume is on `ceph` unless it names a storage.
fn mounts(all: &[&str]) -> Vec<Mount> {
    let mount = |text: &&str| {
        let parts: Vec<&str> = text.split(':').collect();
        let storage = parts[1..].iter().find(|part| **part != "ro").unwrap_or(&"ceph");
        Mount {
            volume: parts[0].into(),
            path: format!("/{}", parts[0]),
            read_only: parts.contains(&"ro"),
            storage: (*storage != "any").then(|| (*storage).to_owned()),
            ..Mount::default()
        }
    };
    all.iter().map(mount).collect()
}

/// Creates the VM `vNUMBER`.
pub(crate) fn vm_with(number: u128, on: NodeId, volumes: &[&str], edit: impl FnOnce(&mut VmSpec)) -> Command {
    let mut command = create(number, &format!("v{number}"));
    let Command::CreateVm { spec, node, attachments, .. } = &mut command else { panic!() };
    (*node, attachments.mounts, spec.network) = (on, mounts(volumes), Some("none".into()));
    edit(spec);
    command
}

/// A VM with a local disk.
pub(crate) fn vm(number: u128, node: NodeId, volumes: &[&str]) -> Command {
    vm_with(number, node, volumes, |_| {})
}

/// A VM whose own disk is on `ceph`.
pub(crate) fn stored_vm(number: u128, node: NodeId, volumes: &[&str]) -> Command {
    vm_with(number, node, volumes, |spec| spec.storage = Some("ceph".into()))
}

pub(crate) fn start(number: u128) -> Command {
    Command::StartVm { id: id(number), if_generation: None }
}

pub(crate) fn stop(number: u128) -> Command {
    Command::StopVm { id: id(number), grace_ms: 1, if_generation: None }
}

pub(crate) fn remove(number: u128) -> Command {
    Command::DeleteVm { id: id(number), force: true, if_generation: None }
}

pub(crate) fn update(vm: &Arc<VmRecord>, edit: impl FnOnce(&mut VmUpdate)) -> Command {
    let mut update = VmUpdate {
        name: vm.name.clone(),
        spec: VmSpec::clone(&vm.spec),
        attachments: vm.shown_attachments().into_owned(),
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    edit(&mut update);
    Command::UpdateVm { id: vm.id, update: Box::new(update), if_generation: None }
}

pub(crate) fn new_volume(number: u128, name: &str, edit: impl FnOnce(&mut NewVolume)) -> Command {
    let new = serde_json::json!({ "id": volume_id(number), "project": "default", "name": name });
    let mut new: NewVolume = serde_json::from_value(new).unwrap();
    new.snapshot = name.contains('@');
    edit(&mut new);
    Command::Volume(VolumeCommand::Create(Box::new(new)))
}

pub(crate) fn copy(number: u128, name: &str, of: blixard_api::VmId) -> Command {
    new_volume(number, name, |new| new.copy_of = Some(of))
}

fn delete(id: blixard_api::VolumeId) -> Command {
    Command::Volume(VolumeCommand::Delete { id, snapshots: false, if_generation: None })
}

fn move_to(number: u128, of: blixard_api::VmId, storage: &str, node: Option<NodeId>) -> Command {
    let (id, project, storage) = (volume_id(number), "default".into(), storage.into());
    StorageCommand::Move(NewStorageMove { id, project, of, storage, node }).into()
}

pub(crate) fn drain(node: NodeId) -> Command {
    Command::Node { node, change: NodeChange::Drain { grace_ms: 1 } }
}

pub(crate) fn remove_node(node: NodeId) -> Command {
    Command::Member(Box::new(crate::MemberCommand::Remove { node }))
}

fn quota(disk_mib: u64) -> Command {
    let quota = blixard_api::project::Quota { disk_mib: Some(disk_mib), ..Default::default() };
    Command::SetQuota { project: "default".into(), quota }
}

#[track_caller]
fn refusal(outcome: Outcome) -> StorageRefusal {
    match outcome {
        Err(Refusal::Storage(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}
