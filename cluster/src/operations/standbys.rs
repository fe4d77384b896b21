//! Standby copies: what users see of them, their settings, and starts from a copy that is behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::labels::APP_LABEL;
use blixard_api::standby::{SetStandby, StandbyState, StandbyView, check_bound};
use blixard_api::vm::{CreateVm, VmSpec};
use blixard_api::volume::NamedVolume;
use blixard_api::{ProjectStr, StandbyId, VmId, endpoint};
use blixard_policy::Action;
use blixard_workflow::plan::links::is_pin;
use http::StatusCode;
use serde_json::Value;

use super::{Api, Call, Context, Failure, Input, Operation, Replied};
use crate::standbys::Age;
use crate::state::standby::{StandbyChange, StandbyCommand, StandbyRecord, StandbyRefusal};
use crate::state::{Command, NewVolume, NodeId, NodeStatus, State};

/// Where a node tells other members the ages that it knows.
pub(crate) const AGES_PATH: &str = "/v1/standby-ages";
/// Longest wait for them. A host that has just died must not hold up `blixard ps`.
const AGES_TIME: Duration = Duration::from_secs(1);
/// Longest wait for a promotion, which may replay a large journal.
const PROMOTION_TIME: Duration = Duration::from_secs(25);
/// Only a majority can declare a host lost, so there must be one without it.
const VOTERS_MIN: usize = 3;

/// What the state shows of a copy.
fn view(state: &State, record: &StandbyRecord) -> StandbyView {
    let nowhere = || record.node.is_none().then(|| state.node_for_standby(record).err())?;
    let reason = nowhere().or_else(|| record.obstacle.clone()).or_else(|| record.reason.clone());
    StandbyView {
        node: record.node.map(|node| state.node_name(node)),
        bound_ms: record.bound_ms,
        state: record.state,
        reason: reason.filter(|_| record.state == StandbyState::Behind),
        usable: record.is_usable(),
        age_ms: None,
        copy_at_ms: None,
    }
}

/// The same for a VM or volume.
pub(super) fn view_of(state: &State, id: VmId) -> Option<Box<StandbyView>> {
    state.standby_of(id).map(|record| Box::new(view(state, record)))
}

/// Gives a new VM that would wait for its node the default of its project, if it can have a copy.
pub(super) fn fill_vm(state: &State, project: &ProjectStr, vm: &mut CreateVm) {
    if let Some(known) = state.vm(vm.id) {
        vm.spec.standby_ms = vm.spec.standby_ms.or(known.spec.standby_ms);
        return;
    }
    let CreateVm { spec, attachments, .. } = vm;
    let Some(usual) = default_ms(state, project).filter(|_| spec.standby_ms.is_none()) else { return };
    let is_foreign = |mount| state.storage_of_mount(project, spec, mount).is_some();
    let is_local = spec.storage.is_none()
        && !state.needs_virtiofsd(project, attachments)
        && !attachments.mounts.iter().any(is_foreign);
    let is_temporary = spec.auto_remove.is_some() || spec.expiry.is_some();
    if is_local && !is_temporary && check_second_node_of_new(state, spec).is_ok() {
        spec.standby_ms = Some(usual);
    }
}

/// A rollout binds a new VM to a node only until that exists.
fn check_second_node_of_new(state: &State, spec: &VmSpec) -> Result<(), StandbyRefusal> {
    let mut constraints = spec.placement.constraints.clone();
    constraints.retain(|it| !(spec.labels.contains_key(APP_LABEL) && is_pin(it)));
    state.check_second_node(&constraints)
}

fn default_ms(state: &State, project: &ProjectStr) -> Option<u64> {
    state.defaults(project)?.effective.standby_ms.filter(|ms| *ms > 0)
}

/// The same for a new volume.
pub(super) fn fill_volume(state: &State, new: &mut NewVolume) {
    let is_plain = new.copy_of.is_none() && !new.replace && !new.shared;
    if is_plain && new.standby_ms.is_none() && state.storage_for(new).is_ok_and(|storage| storage.is_none()) {
        new.standby_ms = default_ms(state, &new.project);
    }
}

impl Api {
    /// The views of copies with their ages, as far as their nodes tell those.
    pub(crate) async fn standby_views(
        &self,
        records: &[Arc<StandbyRecord>],
    ) -> BTreeMap<StandbyId, StandbyView> {
        let nodes: BTreeSet<NodeId> = {
            let state = self.consensus.replica().state();
            let is_up = |node: &NodeId| state.node(*node).is_some_and(|it| it.offer.status == NodeStatus::Up);
            records.iter().flat_map(|it| it.node.into_iter().chain([it.source])).filter(is_up).collect()
        };
        let asked = nodes.into_iter().map(|node| async move { (node, self.ages_on(node).await) });
        let ages: BTreeMap<_, _> = futures::future::join_all(asked).await.into_iter().collect();
        let state = self.consensus.replica().state();
        let views = records.iter().map(|record| {
            let on = |node: NodeId| ages.get(&node)?.get(&record.id);
            let (source, copy) = (on(record.source), record.node.and_then(on));
            let age_ms = source.and_then(|age| age.age_ms);
            let copy_at_ms = copy.and_then(|age| age.copy_at_ms).or(source.and_then(|age| age.copy_at_ms));
            (record.id, StandbyView { age_ms, copy_at_ms, ..view(&state, record) })
        });
        views.collect()
    }

    async fn ages_on(&self, node: NodeId) -> BTreeMap<StandbyId, Age> {
        if node == self.consensus.node() {
            return self.standbys.all().into_iter().collect();
        }
        let asked = self.ask_others::<Vec<(StandbyId, Age)>>(Some(node), AGES_PATH);
        let (answers, _) = tokio::time::timeout(AGES_TIME, asked).await.unwrap_or_default();
        answers.into_iter().flatten().collect()
    }

    /// Adds the ages to the views of VMs or volumes.
    pub(super) async fn add_ages(&self, mut views: Vec<(VmId, &mut Option<Box<StandbyView>>)>) {
        views.retain(|(_, view)| view.is_some());
        if views.is_empty() {
            return;
        }
        let records: BTreeMap<VmId, Arc<StandbyRecord>> = {
            let state = self.consensus.replica().state();
            views.iter().filter_map(|(id, _)| Some((*id, Arc::clone(state.standby_of(*id)?)))).collect()
        };
        let aged = self.standby_views(&records.values().cloned().collect::<Vec<_>>()).await;
        for (id, view) in views {
            *view = records.get(&id).and_then(|record| aged.get(&record.id)).cloned().map(Box::new);
        }
    }

    /// Checks the bound that a request gives a volume, or sets as a default.
    pub(super) fn check_standby_ms(&self, field: &str, bound_ms: Option<u64>) -> Result<(), Failure> {
        let Some(bound_ms) = bound_ms.filter(|ms| *ms > 0) else { return Ok(()) };
        check_bound(bound_ms).map_err(|form| Failure::field(field, "out_of_range", form))?;
        let voters = self.consensus.voter_ids().len();
        if voters < VOTERS_MIN {
            let text =
                format!("a standby copy needs {VOTERS_MIN} voting nodes, and the cluster has {voters}");
            return Err(Failure::conflict(text).suggest("add hosts, or use backups: blixard schedule create"));
        }
        Ok(())
    }

    /// Checks what a request, with this body or patch, changes about the standby of a VM.
    pub(super) fn check_standby_of_vm(
        &self,
        before: Option<&VmSpec>,
        spec: &VmSpec,
        request: &[u8],
    ) -> Result<(), Failure> {
        if spec.standby_ms.is_none_or(|ms| ms == 0) {
            return Ok(());
        }
        let request = serde_json::from_slice::<Value>(request).unwrap_or_default();
        if request.pointer("/spec/placement/on_node_loss").is_some_and(|it| it == "restart") {
            let text = "a VM starts elsewhere either empty or from its standby copy; choose one";
            return Err(Failure::field("spec.placement.on_node_loss", "bad_format", text));
        }
        if before.is_none_or(|before| before.standby_ms != spec.standby_ms) {
            self.check_standby_ms("spec.standby_ms", spec.standby_ms)?;
        } else if before.is_some_and(|before| before.placement.constraints == spec.placement.constraints) {
            return Ok(());
        }
        let state = self.consensus.replica().state();
        match before {
            Some(_) => Ok(state.check_second_node(&spec.placement.constraints)?),
            None => Ok(check_second_node_of_new(&state, spec)?),
        }
    }
}

impl Operation for endpoint::SetVolumeStandby {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<SetStandby>) -> Replied<NamedVolume> {
        let api = &cx.api;
        let bound_ms = body.value()?.standby_ms;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return api.volume_answer(StatusCode::OK, revision, kept);
        }
        api.check_standby_ms("standby_ms", Some(bound_ms))?;
        let if_generation = cx.if_generation()?;
        let volume = api.find_volume(&cx.project, &cx.name).await?.id;
        let command = Command::Standby(StandbyCommand::SetBound { volume, bound_ms, if_generation });
        let (revision, done) = api.propose(key, command).await?;
        api.volume_answer(StatusCode::OK, revision, done)
    }
}

/// Has the copy of the VM in a request take the place of its disks, and waits for that.
pub(super) async fn promote(cx: &Context) -> Result<(), Failure> {
    let api = &cx.api;
    api.catch_up().await?;
    let vm = api.find(&cx.project, &cx.name)?;
    let (record, members) = {
        let state = api.consensus.replica().state();
        let record = state.standby_of(vm.id).cloned();
        let members = record.iter().flat_map(|it| &it.members).filter_map(|member| state.vm(member.id));
        let members: Vec<_> = members.cloned().collect();
        (record, members)
    };
    let Some(record) = record else {
        return Err(Failure::conflict(format!("the VM {:?} has no standby copy", vm.name)));
    };
    // All VMs of the group lose their last writes.
    for member in &members {
        cx.caller.need_for(Action::VmRestore, &member.name, &member.spec.labels)?;
    }
    if cx.if_generation()?.is_some_and(|wanted| wanted != vm.generation) {
        return Err(crate::state::Refusal::Generation { now: vm.generation }.into());
    }
    let has_failed_over =
        vm.failover().is_some_and(|it| api.consensus.replica().state().is_node_lost(it.from));
    // An earlier attempt of this request has succeeded.
    if has_failed_over && !api.consensus.replica().state().is_node_lost(vm.node) {
        return Ok(());
    }
    api.propose(None, record.change(StandbyChange::Promote)).await?;
    let is_open =
        |state: &State| state.standby(record.id).is_some_and(|it| it.state == StandbyState::Promoting);
    let missing =
        |state: &State| is_open(state).then(|| "the standby copy is still being recovered".to_owned());
    api.wait_until(PROMOTION_TIME, missing).await?;
    let failed = api.consensus.replica().state().standby(record.id).map(|it| it.reason.clone());
    match failed {
        Some(why) => {
            Err(Failure::conflict(format!("cannot use the standby copy: {}", why.unwrap_or_default())))
        }
        None => Ok(()),
    }
}

impl From<StandbyRefusal> for Failure {
    fn from(refusal: StandbyRefusal) -> Self {
        let failure = Self::conflict(refusal.to_string());
        match refusal {
            StandbyRefusal::SourceNotLost(_) => failure.suggest("blixard node ls shows when it is down"),
            StandbyRefusal::Busy { vm, .. } => failure.suggest(format!("stop {vm}, or use --standby off")),
            StandbyRefusal::Incomplete => failure.suggest("wait for its host, or restore a backup"),
            StandbyRefusal::LastCopy { source_node, .. } => {
                failure.suggest(format!("wait for it, or give it up: blixard node rm --lost {source_node}"))
            }
            StandbyRefusal::Changed | StandbyRefusal::Impossible(_) | StandbyRefusal::Storage => failure,
        }
    }
}
