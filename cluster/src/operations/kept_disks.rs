//! Kept disks: list, delete, attach to a VM, make a named volume again.
//!
//! Each node knows those of its own host from the newest report of its agent, and forwards requests about
//! others to their nodes. That works without a majority. Each operation has an endpoint for the cluster and
//! one for a project, which finds only the disks of that project.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{Epoch, KeptDisk};
use blixard_api::endpoint::body::Empty;
use blixard_api::volume::{
    AdoptDisk, AdoptVolume, AttachDisk, AttachVolume, NamedVolume, VolumeList, VolumeView, check_volume_name,
};
use blixard_api::{ProjectName, ProjectStr, VmId, VolumeId, endpoint};
use blixard_policy::Action;
use http::{Method, StatusCode};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::authz::delegation::{as_node, check_not_refused};
use super::call::Context;
use super::error::{detail, next_step};
use super::input::Parsed;
use super::options::ListKept;
use super::vms::{disk_image, validate};
use super::volumes::refusals::volume_failure;
use super::{Api, Call, Failure, Input, Operation, Replied, Reply, conditions};
use crate::member_client::Question;
use crate::state::{Command, Expected, NewVolume, NodeId, State as ClusterState, VmRecord, VolumeCommand};

/// Shortest prefix of an id that names a volume.
const PREFIX_MIN: usize = 4;
/// Time between two questions to the nodes while a request waits for a change of the list.
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// Longest wait until the state has recorded a change of the kept disks.
const RECORD_MAX: Duration = Duration::from_secs(2);

/// The only project whose disks a request can find; `None` for all disks.
type Scope<'a> = Option<&'a ProjectStr>;

impl Operation for endpoint::ListKeptVolumes {
    type Options = ListKept;

    async fn run(cx: &Call<Self>, options: ListKept, (): ()) -> Replied<VolumeList> {
        list_kept(&cx.api, None, options).await
    }
}

impl Operation for endpoint::ListKeptDisks {
    type Options = ListKept;

    async fn run(cx: &Call<Self>, options: ListKept, (): ()) -> Replied<VolumeList> {
        list_kept(&cx.api, Some(&cx.project), options).await
    }
}

async fn list_kept(
    api: &Api,
    scope: Scope<'_>,
    ListKept { node, after, time }: ListKept,
) -> Replied<VolumeList> {
    let end = Instant::now() + time;
    let node = match &node {
        Some(name) => Some(api.node_id(name).await?),
        None => None,
    };
    loop {
        let list = api.kept(scope, node).await;
        let version = version(&list);
        let is_known = after.as_ref().is_some_and(|after| *after == version.to_string());
        if !is_known || Instant::now() >= end || api.stop.is_cancelled() {
            return Ok(Reply::new(list).tagged(Some(version)));
        }
        api.stop.run_until_cancelled(tokio::time::sleep_until(end.min(Instant::now() + LOOK_PAUSE))).await;
    }
}

/// The version of a list. It depends only on the content, so it holds at all nodes and after restarts.
fn version(list: &VolumeList) -> u64 {
    let mut items: Vec<&VolumeView> = list.items.iter().collect();
    items.sort_by(|a, b| (a.id, &a.node).cmp(&(b.id, &b.node)));
    let digest = Sha256::digest(serde_json::to_vec(&(items, &list.unanswered)).unwrap_or_default());
    digest.iter().take(8).fold(0, |version: u64, byte| (version << 8) | u64::from(*byte))
}

impl Operation for endpoint::DeleteKeptVolume {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        let expected = cx.expected()?;
        cx.api.remembered(cx.key(&[])?, remove_kept(&cx.api, None, &cx.name, expected)).await
    }
}

impl Operation for endpoint::DeleteKeptDisk {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        let expected = cx.expected()?;
        cx.api.remembered(cx.key(&[])?, remove_kept(&cx.api, Some(&cx.project), &cx.name, expected)).await
    }
}

async fn remove_kept(api: &Api, scope: Scope<'_>, id: &str, expected: Option<Expected>) -> Replied<Empty> {
    let (node, volume) = api.find_kept(scope, id).await?;
    conditions::check_constant(expected)?;
    if node == api.consensus.node() {
        return api.drop_here(volume.id).await;
    }
    let request = Question::new(Method::DELETE, format!("/v1/volumes/{}", volume.id));
    api.forward_json("the volume is on", node, request).await
}

impl Operation for endpoint::AdoptKeptVolume {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<AdoptVolume>) -> Replied<NamedVolume> {
        adopt_kept(cx, None, body.parse()?, body.bytes()).await
    }
}

impl Operation for endpoint::AdoptKeptDisk {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<AdoptDisk>) -> Replied<NamedVolume> {
        let Parsed { value, details } = body.parse()?;
        let value = value.map(|AdoptDisk { name }| AdoptVolume { project: cx.project.clone(), name });
        adopt_kept(cx, Some(&cx.project), Parsed { value, details }, body.bytes()).await
    }
}

/// Gives a kept disk its record again. The agent then finds the volume by its former id.
async fn adopt_kept(
    cx: &Context,
    scope: Scope<'_>,
    mut parsed: Parsed<AdoptVolume>,
    body: &[u8],
) -> Replied<NamedVolume> {
    let api = &cx.api;
    if let Some(wanted) = &parsed.value {
        validate::names(&wanted.project, None, &mut parsed.details);
        if let Some(Err(form)) = wanted.name.as_deref().map(check_volume_name) {
            parsed.details.push(detail("name", "bad_format", form));
        }
    }
    let AdoptVolume { project, name } = parsed.complete()?;
    let (key, kept) = cx.recall(body)?;
    if let Some((revision, kept)) = kept {
        return api.volume_answer(StatusCode::CREATED, revision, kept);
    }
    let (node, volume) = api.find_kept(scope, &cx.name).await?;
    conditions::check_constant(cx.expected()?)?;
    if !volume.named {
        return Err(Failure::conflict(format!(
            "the kept disk {} belonged to the VM {:?}",
            volume.id, volume.vm_name
        ))
        .suggest(format!("attach it to a stopped VM: blixard volume attach {} VM", volume.id)));
    }
    let new = NewVolume {
        id: VolumeId::from_untyped(volume.vm),
        project,
        // Only names of snapshots contain the character.
        snapshot: name.is_none() && volume.vm_name.contains('@'),
        name: name.unwrap_or(volume.vm_name),
        size_mib: Some(volume.size_bytes.div_ceil(1 << 20)),
        node: Some(node),
        labels: BTreeMap::new(),
        copy_of: None,
        import: false,
        kept: true,
        grows: false,
        shared: volume.shared,
        replace: false,
        storage: None,
        standby_ms: None,
    };
    if new.name.is_empty() {
        return Err(Failure::field("name", "required", "the node does not know the former name"));
    }
    // An agent returns a diverged disk only after this request.
    let moves = volume.diverged || (!volume.project.is_empty() && volume.project != new.project);
    if moves {
        // The disk must move before the plan lists the volume, or its agent would report a loss.
        api.catch_up().await?;
        api.consensus.replica().state().check_new_volume(&new).map_err(volume_failure)?;
        assign(api, node, volume.id, &new.project).await?;
    }
    let command = Command::Volume(VolumeCommand::Create(Box::new(new.clone())));
    let proposed = api.propose_raw(key, command).await;
    // If the outcome is unknown, the volume may still be created and need its disk in the new project.
    let is_refused = match &proposed {
        Ok((_, outcome)) => outcome.is_err(),
        Err(failure) => !failure.is_outcome_unknown(),
    };
    if moves && is_refused {
        as_node(move_back(api, node, volume.id, &volume.project, &new)).await;
    }
    let (revision, outcome) = proposed?;
    api.volume_answer(StatusCode::CREATED, revision, outcome.map_err(volume_failure)?)
}

/// Returns a kept disk to its project, because `new` was refused or has reached no leader.
async fn move_back(api: &Api, node: NodeId, id: VmId, project: &ProjectStr, new: &NewVolume) {
    // Another request may have adopted the same disk.
    let is_adopted =
        api.consensus.replica().state().volume(new.id).is_some_and(|volume| volume.project == new.project);
    if !is_adopted && assign(api, node, id, project).await.is_err() {
        tracing::warn!(%id, project = project.as_str(), "cannot move a kept disk back to its project");
    }
}

/// Moves a kept disk to another project, because its agent returns it only to a volume of its own project.
async fn assign(api: &Api, node: NodeId, id: VmId, project: &ProjectStr) -> Replied<Empty> {
    if node == api.consensus.node() {
        return api.assign_here(id, project.to_owned()).await;
    }
    let path = format!("/v1/volumes/{id}:assign?project={project}");
    api.forward_json("the volume is on", node, Question::new(Method::POST, path)).await
}

impl Operation for endpoint::AttachKeptVolume {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<AttachVolume>) -> Replied<Empty> {
        let wanted: AttachVolume = body.value()?;
        let expected = cx.expected()?;
        cx.api.remembered(cx.key(body.bytes())?, attach_kept(cx, None, wanted, expected)).await
    }
}

impl Operation for endpoint::AttachKeptDisk {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<AttachDisk>) -> Replied<Empty> {
        let AttachDisk { vm } = body.value()?;
        let (wanted, expected) = (AttachVolume { vm, project: cx.project.clone() }, cx.expected()?);
        cx.api.remembered(cx.key(body.bytes())?, attach_kept(cx, Some(&cx.project), wanted, expected)).await
    }
}

async fn attach_kept(
    cx: &Context,
    scope: Scope<'_>,
    wanted: AttachVolume,
    expected: Option<Expected>,
) -> Replied<Empty> {
    let api = &cx.api;
    let (node, volume) = api.find_kept(scope, &cx.name).await?;
    conditions::check_constant(expected)?;
    let vm = api.find_newest(&wanted.project, &wanted.vm).await?;
    if scope.is_some() {
        cx.caller.need_for(Action::VmRestore, &vm.name, &vm.spec.labels)?;
    }
    cx.caller.user().check_vm(&vm)?;
    check_attach(&api.consensus.replica().state(), &vm, node, &volume)?;
    api.check_exchange(&vm, volume.size_bytes >> 20, Some(volume.id)).await?;
    let image = api.consensus.replica().state().image_below_kept(node, volume.id, volume.vm);
    disk_image::ask_hooks(api, &vm, image.map(Into::into).as_ref()).await?;
    if node == api.consensus.node() {
        return api.attach_here(volume.id, vm.id).await;
    }
    let path = format!("/v1/volumes/{}:attach?vm={}", volume.id, vm.id);
    let reply = api.forward_json("the volume is on", node, Question::new(Method::POST, path)).await?;
    // The client reads the VM next, which may have another image now.
    api.catch_up().await.ok();
    Ok(reply)
}

/// Checks whether this VM can take the volume, as far as the state shows. The agent checks again.
fn check_attach(
    state: &ClusterState,
    vm: &VmRecord,
    node: NodeId,
    volume: &VolumeView,
) -> Result<(), Failure> {
    let name = &vm.name;
    if vm.has_own_volume {
        let text =
            format!("the disk of the VM {name:?} is or was on a storage, and a kept disk is on its host");
        return Err(Failure::conflict(text).suggest(format!(
            "attach it to a VM with --storage local; then: blixard snapshot VM old && blixard restore {name} VM@old"
        )));
    }
    if vm.node != node || vm.unlisted_since > 0 {
        let there = state.node(vm.node).map_or_default(|node| format!(", the VM {name:?} on {}", node.name));
        let on = &volume.node;
        return Err(Failure::conflict(format!("the kept disk is on node {on}{there}"))
            .suggest(format!("create a VM there (blixard run -d --constraint node={on} IMAGE), stop it, and attach the disk to it")));
    }
    let has = volume.size_bytes >> 20;
    if has < vm.spec.disk_mib {
        let needs = vm.spec.disk_mib;
        return Err(Failure::conflict(format!("the kept disk has {has} MiB, the VM {name:?} needs {needs}"))
            .suggest(format!("attach it to a VM that was created with --disk {has}M")));
    }
    check_stopped(vm)
}

/// Checks whether a VM has ended and does not start again by itself, so that it can get another disk.
pub(super) fn check_stopped(vm: &VmRecord) -> Result<(), Failure> {
    if vm.has_ended() && !vm.restarts_by_itself() {
        return Ok(());
    }
    let name = &vm.name;
    Err(Failure::conflict(format!("the VM {name:?} is not stopped")).suggest(format!("blixard stop {name}")))
}

/// Whether it was a named volume: the placements of VMs begin at 1.
fn was_named(kept: &KeptDisk) -> bool {
    kept.epoch == Epoch(0)
}

/// Why a volume was kept, as far as the state shows.
fn reason(state: &ClusterState, here: NodeId, kept: &KeptDisk) -> String {
    if kept.is_stray() {
        return "its host has no record of it".into();
    }
    if kept.diverged {
        return "its standby copy has taken over; it may have later writes".into();
    }
    if was_named(kept) {
        return "the cluster does not know this volume any more".into();
    }
    if kept.vm_removed {
        return "its VM was removed".into();
    }
    let is_same = |project: &ProjectStr| kept.project.is_empty() || kept.project == project;
    let Some(vm) = state.vm(kept.vm).filter(|vm| is_same(&vm.project)) else {
        return "the cluster does not know its VM any more".into();
    };
    if vm.epoch < kept.epoch.0 {
        return "the cluster's state is older than this disk".into();
    }
    if vm.node != here {
        let there = state.node(vm.node).map_or("another node", |node| node.name.as_str());
        return format!("its VM was started on {there}");
    }
    if vm.unlisted_since > 0 {
        return "its VM waits for another node".into();
    }
    if kept.went_back {
        return "its VM went back to a snapshot".into();
    }
    if vm.epoch > kept.epoch.0 {
        return "its VM came back with a new disk".into();
    }
    "its VM was given another disk".into()
}

impl Api {
    /// The volumes that the agent of this host has kept.
    pub(crate) fn kept_here(&self) -> Vec<VolumeView> {
        let Some(seen) = self.local.host().seen else { return Vec::new() };
        let (state, here) = (self.consensus.replica().state(), self.consensus.node());
        let name = state.node(here).map_or_else(|| self.node_name.clone(), |node| node.name.clone());
        let view = |kept: &KeptDisk| VolumeView {
            id: kept.id,
            node: name.clone(),
            vm: kept.vm,
            vm_name: kept.name.clone(),
            project: kept.project.clone(),
            size_bytes: kept.size_bytes,
            kept_at_ms: kept.since_ms,
            reason: reason(&state, here, kept),
            named: was_named(kept),
            stays: true,
            shared: kept.shared,
            diverged: kept.diverged,
        };
        seen.report.kept.iter().map(view).collect()
    }

    /// The volumes that all nodes have kept, or only one of them.
    pub(in crate::operations) async fn kept(&self, scope: Scope<'_>, only: Option<NodeId>) -> VolumeList {
        let is_wanted = only.is_none_or(|only| only == self.consensus.node());
        let (answers, unanswered) = self.ask_others::<VolumeList>(only, "/v1/volumes").await;
        let mut items = if is_wanted { self.kept_here() } else { Vec::new() };
        items.extend(answers.into_iter().flat_map(|list| list.items));
        items.retain(|disk| scope.is_none_or(|project| !project.is_empty() && disk.project == project));
        VolumeList { items, unanswered }
    }

    /// Checks whether a VM may get another disk of this size, and whether the quota has room to keep its own.
    /// `kept` is the id of the other disk if that is a kept one.
    pub(super) async fn check_exchange(
        &self,
        vm: &VmRecord,
        size_mib: u64,
        kept: Option<VmId>,
    ) -> Result<(), Failure> {
        self.consensus.replica().state().check_not_staged(&vm.project, vm.id, &vm.name)?;
        if self.consensus.replica().state().kept_limit(&vm.project).is_none() {
            return Ok(());
        }
        let (name, has) = (&vm.name, vm.spec.disk_mib);
        if size_mib > has {
            let text =
                format!("the disk has {size_mib} MiB, and the quota counts only {has} for the VM {name:?}");
            return Err(Failure::conflict(text).suggest(format!("blixard update --disk {size_mib}M {name}")));
        }
        self.catch_up().await?;
        let state = self.consensus.replica().state();
        let counts_already = state
            .kept_disks_on(vm.node)
            .any(|disk| Some(disk.id) == kept && disk.project == vm.project && disk.may_have_data);
        if counts_already { Ok(()) } else { Ok(state.check_replacement(&vm.project, 0)?) }
    }

    /// Waits until the state has the kept disks of this host, so that the caller's next request finds the
    /// right use of the quota. The change is made already, so this cannot fail.
    pub(super) async fn await_kept(&self) {
        let recorded = async {
            self.local.see(self.agent.observe(0, 0, 0).await.ok()?);
            let missing = |state: &ClusterState| {
                state.kept_news(self.consensus.node(), &self.local.host().seen?.report).map(|_| String::new())
            };
            self.wait_until(RECORD_MAX, missing).await.ok()
        };
        tokio::time::timeout(RECORD_MAX, recorded).await.ok();
    }

    /// Checks the id that a client has chosen for a new VM or volume on this node, or on any node. An agent
    /// returns a kept disk without a project to any object with its id. A node that does not answer is
    /// skipped, because its failure must not stop the whole cluster.
    ///
    /// # Errors
    /// 409, or 503 if no leader can be asked.
    pub(super) async fn check_not_kept(&self, id: VmId, node: Option<NodeId>) -> Result<(), Failure> {
        let is_at_risk = |kept: &VolumeView| kept.project.is_empty() && (kept.vm == id || kept.id == id);
        if !self.kept(None, node).await.items.iter().any(is_at_risk) {
            return Ok(());
        }
        // If the object exists, the state decides whether the request is a repetition.
        self.catch_up().await?;
        let state = self.consensus.replica().state();
        if state.has_disk_id(id) {
            return Ok(());
        }
        Err(Failure::conflict(format!("the id {id} belongs to a kept disk")).suggest("choose a new id"))
    }

    /// The volume with this id, or whose id is the only one with this prefix, and its node.
    async fn find_kept(&self, scope: Scope<'_>, text: &str) -> Result<(NodeId, VolumeView), Failure> {
        let wanted = text.to_ascii_uppercase();
        let VolumeList { items, unanswered } = self.kept(scope, None).await;
        // No other node checks what the caller then does to a disk of this node.
        check_not_refused()?;
        let mut matching = items
            .into_iter()
            .filter(|volume| wanted.len() >= PREFIX_MIN && volume.id.to_string().starts_with(&wanted));
        match (matching.next(), matching.next()) {
            (Some(volume), None) => Ok((self.node_id(&volume.node).await?, volume)),
            (Some(_), Some(_)) => Err(Failure::conflict(format!("{text:?} is the beginning of several ids"))
                .suggest("give more characters: blixard volume ls")),
            _ if unanswered.is_empty() => {
                Err(Failure::not_found(format!("there is no volume or kept disk {text:?}"))
                    .suggest("blixard volume ls"))
            }
            _ => Err(Failure::unavailable(format!(
                "no node that answers has kept a disk {text:?}; {} did not answer",
                unanswered.join(", ")
            ))
            .suggest("blixard node ls")),
        }
    }

    pub(crate) async fn drop_here(&self, id: VmId) -> Replied<Empty> {
        let dropped = self.ask_agent(move |agent| agent.drop_volume(id)).await;
        dropped.map_err(|failure| next_step(failure, "blixard volume ls"))?;
        self.await_kept().await;
        Ok(Reply::new(Empty {}))
    }

    pub(crate) async fn assign_here(&self, id: VmId, project: ProjectName) -> Replied<Empty> {
        let assigned = self.ask_agent(move |agent| agent.assign_volume(id, project)).await;
        assigned.map_err(|failure| next_step(failure, "blixard volume ls"))?;
        Ok(Reply::new(Empty {}))
    }

    pub(crate) async fn attach_here(self: &Arc<Self>, id: VmId, vm: VmId) -> Replied<Empty> {
        let seen = self.local.host().seen;
        let kept = seen.and_then(|seen| seen.report.kept.iter().find(|kept| kept.id == id).cloned());
        // An agent does not know the image below a named volume.
        let recorded = |of| self.consensus.replica().state().image_below_kept(self.consensus.node(), id, of);
        let (image, project) =
            kept.map(|kept| (kept.image.or(recorded(kept.vm)), kept.project)).unwrap_or_default();
        let advice = "stop the VM, and look for the volume with blixard volume ls";
        let image = image.map(Into::into);
        disk_image::with_image(self, vm, image, project, advice, move |agent| agent.attach_volume(id, vm))
            .await?;
        self.await_kept().await;
        Ok(Reply::new(Empty {}))
    }
}
