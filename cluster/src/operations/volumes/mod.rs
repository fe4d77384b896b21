//! Named volumes: create, clone, snapshot, list, read, grow, delete.

pub(crate) mod export;
pub(crate) mod of_vm;
mod own_disk;
mod parts;
pub(super) mod refusals;
pub(crate) mod transfer;

use std::sync::Arc;

use blixard_api::volume::{
    CreateVolume, GrowVolume, NamedVolume, VOLUME_MIB, VolumeSource, VolumeUser, check_volume_name,
};
use blixard_api::{Page, ProjectName, ProjectStr, VmId, VolumeId, endpoint, moment};
use blixard_policy::Action;
use http::StatusCode;

use super::authz::Grant;
use super::error::detail;
use super::options::{Labelled, Listing, ReadVolume, WithSnapshots};
use super::reported_room::Reports;
use super::vms::validate;
use super::{Api, Call, Failure, Input, Operation, Replied, Reply, conditions, items, lookup, storages};
use crate::scheduler::{self, Data, Decision, Reason, Size};
use crate::state::storage::StorageRefusal;
use crate::state::{
    Answer, Command, NewVolume, NodeId, NodeStatus, Resource, State as ClusterState, VolumeCommand,
    VolumeRecord, VolumeRefusal, labels_match,
};

/// Marks the copy of a named volume in the snapshot of a VM, and holds the name of that VM. A copy of the
/// VM's disk alone is complete without such a volume.
const NAMED_LABEL: &str = "blixard.part-of";

impl items::Item for NamedVolume {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::VolumeRead, &self.project, &self.name, &self.labels)
    }
}

impl Operation for endpoint::CreateVolume {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateVolume>) -> Replied<NamedVolume> {
        let (api, project) = (&cx.api, &cx.project);
        let expected = cx.expected()?;
        let mut parsed = body.parse()?;
        if let Some(wanted) = &parsed.value {
            check(project, wanted, &mut parsed.details);
        }
        let wanted = parsed.complete()?;
        let (key, kept) = cx.recall(body.bytes())?;
        match kept {
            Some((revision, Answer::Response(kept))) => {
                let version = kept.etag.as_deref().and_then(conditions::version);
                return Reply::at(revision, kept.body.clone())
                    .with_status(StatusCode::CREATED)
                    .tagged(version)
                    .decoded();
            }
            Some((revision, kept)) => return api.volume_answer(StatusCode::CREATED, revision, kept),
            None => {}
        }
        let list = Resource::Volumes(project.clone());
        // Only `:restore` may replace the disk of a VM, because it also gives the VM the right image.
        if let Some(name) = wanted.name.as_deref().filter(|_| !wanted.snapshot) {
            check_not_disk(&api.consensus.replica().state(), project, name)?;
        }
        let new = api.new_volume(project.clone(), wanted).await?;
        let original = new.copy_of.and_then(|id| api.consensus.replica().state().vm(id).cloned());
        original.map_or(Ok(()), |vm| cx.caller.user().check_vm(&vm))?;
        let with_volumes = of_vm::node_for(&api.consensus.replica().state(), &new);
        if with_volumes.is_none() {
            parts::check_copy(&api.consensus.replica().state(), &new)?;
        }
        let node = node_of(&api.consensus.replica().state(), &new);
        api.check_not_kept(new.id.untyped(), node).await?;
        if new.copy_of.is_some() && is_of_snapshot(&api.consensus.replica().state(), new.id) {
            return Err(VolumeRefusal::IdTaken(new.id).into());
        }
        if let Some(node) = with_volumes {
            api.check_now(expected, list).await?;
            return api.remembered(key, of_vm::take(api, node, new)).await;
        }
        let command =
            conditions::only_if(expected, list, Command::Volume(VolumeCommand::Create(Box::new(new))));
        let (revision, done) = api.propose_volume(key, command).await?;
        api.volume_answer(StatusCode::CREATED, revision, done)
    }
}

fn check_not_disk(state: &ClusterState, project: &ProjectStr, name: &str) -> Result<(), Failure> {
    let owner = state.volume_named(project, name).and_then(|volume| state.owner_of_disk(volume));
    owner
        .map_or(Ok(()), |vm| Err(StorageRefusal::OwnDisk { volume: name.into(), vm: vm.name.clone() }.into()))
}

/// The node of a new volume; `None` if the first VM that uses it decides.
fn node_of(state: &ClusterState, new: &NewVolume) -> Option<NodeId> {
    let Some(of) = new.copy_of else { return new.node };
    state.vm(of).map(|vm| vm.node).or_else(|| state.volume(VolumeId::from_untyped(of))?.node)
}

/// Whether a thin pool may have a disk of a snapshot with memory under this id. The agent makes a copy under
/// the id of the new volume, which would replace that disk.
fn is_of_snapshot(state: &ClusterState, id: VolumeId) -> bool {
    // In these bits the agent numbers the copies of named volumes (`agent/src/snapshot/mounts.rs`).
    const MOUNT_BITS: u128 = 0xff << 64;
    let mut forks = state.vms().filter_map(|vm| vm.fork);
    forks.any(|fork| fork.snapshot.to_u128() == id.to_u128() & !MOUNT_BITS)
}

fn check(project: &ProjectStr, wanted: &CreateVolume, found: &mut Vec<blixard_api::Detail>) {
    validate::names(project, None, found);
    let mut wrong = |field: &str, code: &str, text: String| found.push(detail(field, code, text));
    match wanted.name.as_deref().map(check_volume_name) {
        Some(Err(form)) => wrong("name", "bad_format", form),
        None if !wanted.snapshot => wrong("name", "required", "is required".into()),
        _ => {}
    }
    if wanted.snapshot && wanted.copy_of.is_none() {
        wrong("copy_of", "required", "is required for a snapshot".into());
    }
    if wanted.replace && (wanted.import || wanted.snapshot) {
        wrong("replace", "bad_format", "is not possible with import or snapshot".into());
    }
    if wanted.import && wanted.copy_of.is_some() {
        wrong("import", "bad_format", "is not possible with copy_of".into());
    }
    validate::disk_size(wanted.size_mib, "size_mib", &mut wrong);
    validate::labels(&wanted.labels, &mut wrong);
}

impl Operation for endpoint::ListVolumes {
    type Options = Labelled;

    async fn run(cx: &Call<Self>, Labelled(listing): Labelled, (): ()) -> Replied<Page<NamedVolume>> {
        let next = |listing: &Listing| page(&cx.api.consensus.replica().state(), &cx.project, listing);
        let mut reply = items::list(cx, listing, Resource::Volumes, next).await?;
        let views = reply.value.items.iter_mut().map(|volume| (volume.id.untyped(), &mut volume.standby));
        cx.api.add_ages(views.collect()).await;
        Ok(reply)
    }
}

fn page(state: &ClusterState, project: &ProjectStr, listing: &Listing) -> Page<NamedVolume> {
    let volumes = state.volumes_of(project, listing.after.as_deref());
    let matching =
        volumes.filter(|it| labels_match(&it.labels, &listing.labels) && lookup::is_shown(state, it));
    let views = matching.map(|volume| view(state, volume));
    items::page(views, listing.limit, state.revision(), |volume| &volume.name)
}

impl Operation for endpoint::GetVolume {
    type Options = ReadVolume;

    async fn run(
        cx: &Call<Self>,
        ReadVolume { wait, freshness }: ReadVolume,
        (): (),
    ) -> Replied<NamedVolume> {
        let mut found = items::read(cx, freshness, find_view).await?;
        let Some(time) = wait else {
            cx.api.add_ages(vec![(found.value.id.untyped(), &mut found.value.standby)]).await;
            return Ok(found);
        };
        cx.api.wait_until(time, |state| missing(&find_view(state, &cx.project, &cx.name).ok()?.0)).await?;
        let state = cx.api.consensus.replica().state();
        let (volume, version) = find_view(&state, &cx.project, &cx.name)?;
        Ok(Reply::at(state.revision(), volume).tagged(version))
    }
}

fn find_view(state: &ClusterState, project: &ProjectStr, name: &str) -> items::Found<NamedVolume> {
    lookup::volume(state, project, name).map(|volume| (view(state, &volume), Some(volume.generation)))
}

fn missing(volume: &NamedVolume) -> Option<String> {
    let waits = !volume.exists && volume.problem.is_none();
    waits.then(|| format!("the volume {:?} does not exist yet", volume.name))
}

impl Operation for endpoint::GrowVolume {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<GrowVolume>) -> Replied<NamedVolume> {
        let api = &cx.api;
        let mut parsed = body.parse()?;
        let size_mib = parsed.value.map(|wanted| wanted.size_mib);
        let mut wrong =
            |field: &str, code: &str, text: String| parsed.details.push(detail(field, code, text));
        validate::disk_size(size_mib, "size_mib", &mut wrong);
        let GrowVolume { size_mib } = parsed.complete()?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return api.volume_answer(StatusCode::OK, revision, kept);
        }
        let if_generation = cx.if_generation()?;
        let id = api.find_volume(&cx.project, &cx.name).await?.id;
        let command = Command::Volume(VolumeCommand::Grow { id, size_mib, if_generation });
        let (revision, done) = api.propose_volume(key, command).await?;
        api.volume_answer(StatusCode::OK, revision, done)
    }
}

impl Operation for endpoint::DeleteVolume {
    type Options = WithSnapshots;

    async fn run(cx: &Call<Self>, WithSnapshots(snapshots): WithSnapshots, (): ()) -> Replied<NamedVolume> {
        let api = &cx.api;
        let (revision, done) = cx
            .once(async |key, if_generation| {
                let id = api.find_volume(&cx.project, &cx.name).await?.id;
                let command = Command::Volume(VolumeCommand::Delete { id, snapshots, if_generation });
                api.propose(key, command).await
            })
            .await?;
        if let Answer::Volume(deleted) = &done {
            of_vm::delete_parts(api, deleted).await?;
        }
        api.volume_answer(StatusCode::OK, revision, done)
    }
}

/// What users see of a volume.
pub(super) fn view(state: &ClusterState, volume: &VolumeRecord) -> NamedVolume {
    let uses = state.users_of(&volume.project, &volume.name).flat_map(|vm| {
        let mounts = vm.attachments.mounts.iter().filter(|mount| mount.volume == volume.name);
        mounts.map(|mount| VolumeUser {
            vm: vm.name.clone(),
            path: mount.path.clone(),
            read_only: mount.read_only,
            active: vm.holds_volumes(),
        })
    });
    NamedVolume {
        id: volume.id,
        project: volume.project.clone(),
        name: volume.name.clone(),
        size_mib: volume.size_mib,
        storage: volume.storage.clone(),
        moving: storages::storage_move::moving(state, volume.id.untyped()),
        standby_ms: volume.standby.map(|bound| bound.ms),
        standby: super::standbys::view_of(state, volume.id.untyped()),
        grows: volume.grows && !volume.snapshot,
        node: volume.node.and_then(|node| state.node(node)).map(|node| node.name.clone()),
        generation: volume.generation,
        created_at_ms: volume.created_at_ms,
        labels: volume.labels.clone(),
        exists: volume.exists,
        problem: volume.problem.clone(),
        snapshot: volume.snapshot,
        shared: volume.shared,
        copy_of: volume.copy_of.as_ref().map(|of| {
            // The VM may have another name by now.
            let now = state.vm(of.id).map(|vm| vm.name.clone());
            if of.is_vm {
                VolumeSource::Vm(now.unwrap_or_else(|| of.name.clone()))
            } else {
                VolumeSource::Volume(of.name.clone())
            }
        }),
        used_by: uses.collect(),
        expires_at_ms: None,
        backed_up_at_ms: state.backed_up_at_ms(&volume.project, volume.id.untyped()),
    }
}

impl Api {
    /// The volume with this name or id. If this node does not know it, it first catches up with the leader.
    ///
    /// # Errors
    /// 404, or 503 if no leader can be asked.
    pub(super) async fn find_volume(
        &self,
        project: &ProjectStr,
        name: &str,
    ) -> Result<Arc<VolumeRecord>, Failure> {
        self.find_newest_in(|state| lookup::volume(state, project, name)).await
    }

    pub(super) fn volume_answer(
        &self,
        status: StatusCode,
        revision: u64,
        done: Answer,
    ) -> Replied<NamedVolume> {
        let Answer::Volume(volume) = done else {
            return Err(Failure::internal("the state returned something other than a volume"));
        };
        let response =
            Reply::at(revision, view(&self.consensus.replica().state(), &volume)).with_status(status);
        Ok(response.tagged(Some(volume.generation)))
    }

    /// Finds what a request names: the node, and the original of a copy.
    async fn new_volume(&self, project: ProjectName, wanted: CreateVolume) -> Result<NewVolume, Failure> {
        let node = match &wanted.node {
            Some(name) => Some(self.node_id(name).await?),
            None => None,
        };
        let original = match &wanted.copy_of {
            Some(source) => Some(self.original(&project, source, wanted.snapshot).await?),
            None => None,
        };
        let name = match &original {
            Some((_, name)) if wanted.snapshot => {
                let own = wanted.name.unwrap_or_else(|| moment::name(self.consensus.clock().now_ms()));
                format!("{name}@{own}")
            }
            _ => wanted.name.unwrap_or_default(),
        };
        let mut new = NewVolume {
            id: wanted.id,
            project,
            name,
            size_mib: wanted.size_mib,
            node,
            labels: wanted.labels,
            copy_of: original.map(|(id, _)| id),
            snapshot: wanted.snapshot,
            import: wanted.import,
            shared: wanted.shared,
            kept: false,
            grows: wanted.grows,
            replace: wanted.replace,
            storage: wanted.storage,
            standby_ms: wanted.standby_ms,
        };
        self.check_standby_ms("standby_ms", new.standby_ms)?;
        super::standbys::fill_volume(&self.consensus.replica().state(), &mut new);
        if new.import && new.node.is_none() {
            // The storage or the default may just have been set through another node.
            self.catch_up().await?;
            let storage = self.consensus.replica().state().storage_for(&new)?;
            let tied = self.consensus.replica().state().tied_node(&new.project, &new.name);
            new.node = Some(match (storage, tied) {
                (Some(storage), _) => self.consensus.replica().state().node_for_storage(&storage)?,
                (None, Some(node)) => node,
                (None, None) => self.node_for(new.size_mib.unwrap_or(VOLUME_MIB), &new.project).await?,
            });
        }
        Ok(new)
    }

    /// Id and name of what is copied.
    async fn original(
        &self,
        project: &ProjectStr,
        source: &VolumeSource,
        snapshot: bool,
    ) -> Result<(VmId, String), Failure> {
        let (id, name, node) = match source {
            VolumeSource::Vm(name) => {
                let vm = self.find_newest(project, name).await?;
                if let Some(volume) = vm.root_volume().filter(|_| !vm.has_own_volume) {
                    let name = &vm.name;
                    return Err(Failure::conflict(format!(
                        "the VM {name:?} has all its files on the volume {volume:?}"
                    ))
                    .suggest(format!("blixard volume snapshot {volume}")));
                }
                let node =
                    self.consensus.replica().state().own_disk(&vm).map_or(Some(vm.node), |own| own.node);
                (vm.id, vm.name.clone(), node)
            }
            VolumeSource::Volume(name) => {
                let volume = self.find_volume(project, name).await?;
                if volume.snapshot && snapshot {
                    return Err(VolumeRefusal::IsSnapshot(volume.name.clone()).into());
                }
                (volume.id.untyped(), volume.name.clone(), volume.node)
            }
            VolumeSource::Unknown(_) => return Err(Failure::malformed("the kind of source is unknown")),
        };
        let state = self.consensus.replica().state();
        let down =
            node.and_then(|node| state.node(node)).filter(|node| node.offer.status == NodeStatus::Down);
        match down {
            // The copy would be made when the node is back, from what is there then.
            Some(node) => {
                Err(Failure::unavailable(format!("{name:?} is on node {}, which is down", node.name))
                    .suggest("blixard node ls"))
            }
            None => Ok((id, name)),
        }
    }

    /// The best node for a volume of this size.
    async fn node_for(&self, size_mib: u64, project: &ProjectStr) -> Result<NodeId, Failure> {
        let placement = blixard_api::placement::Placement::default();
        let request = scheduler::Request {
            project,
            size: Size { disk_mib: size_mib, ..Size::default() },
            placement: &placement,
            image: None,
            data: Data::Anywhere,
            avoid: &[],
            member: scheduler::Member::default(),
        };
        let place = || scheduler::place(self.consensus.replica().state().view(), &request);
        if let Decision::Place { node, .. } = place() {
            return Ok(node);
        }
        self.catch_up().await?;
        let mut reports = Reports::new(self);
        let why = loop {
            match place() {
                Decision::Place { node, .. } => return Ok(node),
                Decision::Refused(why) if !reports.may_change(&why).await? => break why,
                Decision::Refused(_) => {}
            }
        };
        Err(if why.refused.contains_key(&Reason::UnknownCapacity) {
            Failure::no_capacity(format!("no node is known to have {size_mib} MiB of disk for the volume"))
                .suggest("check whether the agents run: blixard node ls")
        } else {
            Failure::no_capacity(format!("no node has {size_mib} MiB of disk for the volume"))
                .suggest("remove volumes and VMs that are no longer needed: blixard volume ls")
        })
    }
}
