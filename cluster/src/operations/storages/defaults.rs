//! The default storage of the cluster and of projects, and the storages that requests name.

use blixard_api::attachments::Attachments;
use blixard_api::storage::{DefaultStorage, LOCAL, StorageDefaults, named};
use blixard_api::vm::{CreateVm, VmSpec};
use blixard_api::{Detail, ProjectStr, endpoint};
use http::StatusCode;

use crate::operations::defaults::resource;
use crate::operations::error::detail;
use crate::operations::options::Freshness;
use crate::operations::{Call, Context, Input, Operation, Replied, conditions};
use crate::state::storage::StorageCommand;
use crate::state::{State, VmRecord};

impl Operation for endpoint::GetDefaultStorage {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<StorageDefaults> {
        read(cx, Some(&cx.project), freshness).await
    }
}

impl Operation for endpoint::GetClusterDefaultStorage {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<StorageDefaults> {
        read(cx, None, freshness).await
    }
}

impl Operation for endpoint::PutDefaultStorage {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<DefaultStorage>) -> Replied<StorageDefaults> {
        set(cx, Some(&cx.project), body).await
    }
}

impl Operation for endpoint::PutClusterDefaultStorage {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<DefaultStorage>) -> Replied<StorageDefaults> {
        set(cx, None, body).await
    }
}

fn view(state: &State, project: Option<&ProjectStr>) -> StorageDefaults {
    let (cluster, project) =
        (state.stated_storage(None), project.and_then(|it| state.stated_storage(Some(it))));
    let [cluster, project, effective] =
        [cluster, project, named(project.or(cluster))].map(|name| name.map(str::to_owned));
    StorageDefaults { cluster, project, effective }
}

async fn read(cx: &Context, project: Option<&ProjectStr>, freshness: Freshness) -> Replied<StorageDefaults> {
    cx.api.at_least(freshness).await?;
    let state = cx.api.consensus.replica().state();
    Ok(conditions::read_answer(&state, &resource(project)?, view(&state, project)))
}

async fn set(
    cx: &Context,
    project: Option<&ProjectStr>,
    body: Input<DefaultStorage>,
) -> Replied<StorageDefaults> {
    let resource = resource(project)?;
    let command = StorageCommand::SetDefault {
        project: project.map(ProjectStr::to_owned),
        storage: body.value()?.storage,
    };
    let (key, command) = (cx.key(body.bytes())?, cx.guarded(resource.clone(), command.into())?);
    let (revision, _) = cx.api.propose(key, command).await?;
    let state = cx.api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, view(&state, project)))
}

/// Gives a new VM or job the default storage, unless its request names one. One that exists as `known` keeps
/// what it has.
pub(in crate::operations) fn fill(
    state: &State,
    project: &ProjectStr,
    spec: &mut VmSpec,
    known: Option<&VmSpec>,
) {
    let usual = known.map_or_else(|| state.default_storage(project), |known| known.storage.as_deref());
    spec.storage = spec.storage.take().or_else(|| usual.map(str::to_owned));
}

/// Checks that the storages of a VM exist, and gives them their stored form.
pub(in crate::operations) fn check(
    state: &State,
    project: &ProjectStr,
    vm: &mut CreateVm,
    found: &mut Vec<Detail>,
) {
    vm.spec.storage.take_if(|name| name == LOCAL);
    let mut check = |field: &str, storage: Option<&str>| {
        if let Some(name) = named(storage).filter(|name| state.storage(name).is_none()) {
            let text = format!("there is no storage {name:?}; blixard storage ls lists them");
            found.push(detail(field, "not_found", text));
        }
    };
    check("spec.storage", vm.spec.storage.as_deref());
    for mount in &vm.attachments.mounts {
        // The state compares the storage of a new mount with that of a volume that exists.
        if state.volume_named(project, &mount.volume).is_none() {
            check("attachments.mounts", mount.storage.as_deref());
        }
    }
}

/// Attachments of this VM, without the mount of its own disk.
pub(in crate::operations) fn without_disk(vm: &VmRecord, mut attachments: Attachments) -> Attachments {
    if let Some(own) = vm.own_volume() {
        attachments.mounts.retain(|mount| mount.volume != own);
    }
    attachments
}
