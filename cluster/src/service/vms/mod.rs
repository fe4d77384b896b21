//! VMs: create, fork, list, read, start, stop, delete.

mod anonymous;
mod auto_remove;
mod devices;
pub(super) mod disk_image;
mod expiry;
mod hooks;
mod image_settings;
mod inactive;
mod log_lines;
mod log_sequel;
mod log_source;
pub(crate) mod logs;
mod node_loss;
mod own_disk;
mod placement;
pub(super) mod port_scopes;
pub(super) mod privileges;
mod replicas;
pub(super) mod sizes;
mod steps;
pub(crate) mod streams;
mod update;
pub(super) mod validate;
pub(super) mod view;
pub(super) mod vm_network;

use std::sync::Arc;

use blixard_agent_api::Digest;
use blixard_api::application::{APP_LABEL, OWNER_LABELS};
use blixard_api::docker_names;
use blixard_api::endpoint::body::OrDryRun;
use blixard_api::placement::PlacementView;
use blixard_api::vm::{CreateVm, ForkVm, RestoreVm, StartVm, StopVm, VmSpec, VmView};
use blixard_api::{Page, VmId, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use self::view::view;
use super::authz::Grant;
use super::input::Parsed;
use super::options::{Condition, Labelled, Listing, NewVm, ReadVm, RemoveVm};
use super::{
    Api, Call, Failure, Input, Operation, Replied, Reply, conditions, items, secrets, shares, storages,
};
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::state::vm::fork::OwnSettings;
use crate::state::{Answer, Command, Key, Refusal, Resource, VmRecord, labels_match};

/// Shortest prefix of an id that names a VM.
const PREFIX_MIN: usize = 4;
/// Longest grace time of a stop in milliseconds (a day).
pub const GRACE_MS_MAX: u64 = 24 * 60 * 60 * 1000;

impl items::Item for VmView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::VmRead, &self.project, &self.name, &self.spec.labels)
    }
}

impl Operation for endpoint::CreateVm {
    type Options = NewVm;

    async fn run(
        cx: &Call<Self>,
        NewVm { dry_run, stopped }: NewVm,
        body: Input<CreateVm>,
    ) -> Replied<OrDryRun<VmView, PlacementView>> {
        let (api, caller, project) = (&cx.api, &cx.caller, &cx.project);
        let expected = cx.expected()?;
        let request_us = api.consensus.clock().monotonic_us();
        let key = cx.key(body.bytes())?;
        let list = Resource::Vms(project.clone());
        if let Some((revision, kept)) = api.recall_or_check(key.as_ref(), expected, list).await? {
            return Ok(api.vm_answer(revision, kept)?.map(OrDryRun::Done));
        }
        let mut wanted = match api.check_new(project, &body) {
            // An image may just have been added, or a larger node may have joined, through another node.
            Err(failure)
                if failure.status == StatusCode::INSUFFICIENT_STORAGE
                    || failure.body.details.iter().any(|detail| detail.code == "not_found") =>
            {
                api.catch_up().await?;
                // An earlier attempt of this request may have succeeded while the image was still there.
                if let Some((revision, kept)) = api.recall(key.as_ref())? {
                    return Ok(api.vm_answer(revision, kept)?.map(OrDryRun::Done));
                }
                api.check_new(project, &body)?
            }
            checked => checked?,
        };
        shares::permit(caller, &wanted.attachments, None)?;
        privileges::confine(caller, &api.consensus.replica().state(), &mut wanted.spec, None)?;
        devices::check_awake(&wanted.spec.placement, &wanted.attachments)?;
        node_loss::of_new(&api.consensus.replica().state(), project, body.bytes(), &mut wanted);
        let ports = &wanted.attachments.ports;
        vm_network::refuse_administration(caller, &api.consensus.replica().state(), ports, &[])?;
        let name = wanted.name.clone().unwrap_or_else(|| default_name("vm", wanted.id));
        auto_remove::permit(cx, &name, &wanted.spec)?;
        expiry::permit(cx, &name, &wanted.spec, wanted.spec.expiry)?;
        if dry_run {
            let revision = {
                let state = api.consensus.replica().state();
                state.check_quota(project, &wanted.spec)?;
                state.revision()
            };
            return Ok(Reply::at(revision, OrDryRun::DryRun(api.explain(caller, project, &wanted)?)));
        }
        let subject = || Subject::new_vm(project, &name, wanted.id, &wanted.spec, &wanted.attachments);
        api.before_create(project, wanted.id, subject).await?;
        api.ensure_kernel(project, &wanted.spec).await?;
        api.ensure_readable(project, &wanted.spec.image, wanted.spec.kernel.as_deref()).await?;
        api.ensure_network(project, &wanted.spec, &wanted.attachments).await?;
        let config = (wanted.spec, wanted.attachments);
        let (revision, done) = api
            .create_placed(caller, (key, expected), wanted.id, (project.clone(), name), config, stopped)
            .await?;
        if let Answer::Vm { vm, created: true } = &done {
            api.local.requested(vm.id, vm.start, request_us);
            api.share_name(project, &vm.name).await;
        }
        Ok(api.vm_answer(revision, done)?.map(OrDryRun::Done))
    }
}

/// The kind of object and the last 8 characters of its id, which are random.
pub fn default_name(kind: &str, id: VmId) -> String {
    let text = id.to_string().to_ascii_lowercase();
    let end: String = text.chars().skip(text.len().saturating_sub(8)).collect();
    format!("{kind}-{end}")
}

impl Operation for endpoint::ListVms {
    type Options = Labelled;

    async fn run(cx: &Call<Self>, Labelled(listing): Labelled, (): ()) -> Replied<Page<VmView>> {
        let api = &cx.api;
        let next = |Listing { limit, after, labels, .. }: &Listing| {
            let host = api.local.host();
            let state = api.consensus.replica().state();
            let matching = state
                .vms_of(&cx.project, after.as_deref())
                .filter(|vm| labels_match(&vm.spec.labels, labels));
            let views = matching.map(|vm| {
                let image_differs = vm.spec.labels.contains_key(APP_LABEL) && view::image_differs(&state, vm);
                VmView { image_differs, ..view(api, &state, &host, vm) }
            });
            items::page(views, *limit, state.revision(), |vm: &VmView| &vm.name)
        };
        items::list(cx, listing, Resource::Vms, next).await
    }
}

impl Operation for endpoint::GetVm {
    type Options = ReadVm;

    async fn run(cx: &Call<Self>, ReadVm { wait, hold, freshness }: ReadVm, (): ()) -> Replied<VmView> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        let before = api.consensus.replica().state().revision();
        let found = api.find(&cx.project, &cx.name)?;
        let (id, mut removed) = (found.id, None);
        if hold {
            cx.caller.need_for(Action::VmDelete, &found.name, &found.spec.labels)?;
        }
        if let Some((states, time)) = wait {
            // Both futures are large, and most reads do not wait.
            tokio::select! {
                biased;
                waited = Box::pin(api.wait_for(id, &states, time)) => waited?,
                never = Box::pin(auto_remove::hold(api, id)), if hold => match never {},
            }
            let is_gone = api.consensus.replica().state().vm(id).is_none();
            if is_gone && found.spec.auto_remove.is_some() && !states.contains(&Condition::Gone) {
                let last = auto_remove::last_record(api, id, before);
                removed = last.filter(|vm| states.contains(&Condition::In(vm.observed.phase)));
            }
        }
        let host = api.local.host();
        let state = api.consensus.replica().state();
        let vm = state.vm(id).or(removed.as_ref()).ok_or_else(|| no_vm(&cx.name))?;
        let shown = VmView { image_differs: view::image_differs(&state, vm), ..view(api, &state, &host, vm) };
        Ok(Reply::at(state.revision(), shown).tagged(Some(vm.generation)))
    }
}

impl Operation for endpoint::StartVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<StartVm>) -> Replied<VmView> {
        let api = &cx.api;
        let wanted = body.or_default()?;
        let (key, kept) = cx.recall(body.bytes())?;
        let request_us = api.consensus.clock().monotonic_us();
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        let mut start_before = None;
        let command = |vm: &VmRecord| {
            start_before = Some(vm.start);
            if wanted.rescue {
                Command::RescueVm { id: vm.id, if_generation }
            } else {
                Command::StartVm { id: vm.id, if_generation }
            }
        };
        let (revision, done) = api.change_vm(key, &cx.project, &cx.name, command).await?;
        if let Answer::Vm { vm, .. } = &done
            && start_before.is_some_and(|before| vm.start > before)
        {
            api.local.requested(vm.id, vm.start, request_us);
        }
        api.vm_answer(revision, done)
    }
}

impl Operation for endpoint::StopVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<StopVm>) -> Replied<VmView> {
        let (api, name) = (&cx.api, &cx.name);
        let wanted = body.or_default()?;
        let (key, kept) = cx.recall(body.bytes())?;
        check_grace(wanted.grace_ms)?;
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        let name = &api.before_change(Event::BeforeStop, key.as_ref(), &cx.project, name).await?;
        api.share_name(&cx.project, name).await;
        let command = |vm: &VmRecord| Command::StopVm {
            id: vm.id,
            grace_ms: vm.spec.grace_ms(wanted.grace_ms),
            if_generation,
        };
        let (revision, done) = api.change_vm(key, &cx.project, name, command).await?;
        api.vm_answer(revision, done)
    }
}

/// The specification by which policies judge a fork. It belongs to no application or job of its parent.
pub(super) fn spec_of_fork(parent: &VmSpec) -> VmSpec {
    let mut spec = parent.clone();
    spec.labels.retain(|label, _| !label.starts_with(OWNER_LABELS));
    spec
}

impl Operation for endpoint::ForkVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<ForkVm>) -> Replied<VmView> {
        let (api, project, name) = (&cx.api, &cx.project, &cx.name);
        let mut parsed = body.parse()?;
        let own = parsed.value.as_ref().and_then(|fork| fork.name.as_deref());
        validate::names(project, own, &mut parsed.details);
        if let Some(fork) = &parsed.value {
            expiry::check_fork(fork, &mut parsed.details);
        }
        let ForkVm {
            id,
            name: own,
            with,
            suspended,
            expiry,
            annotations,
            outbound,
            isolated,
            waits_for_node,
        } = parsed.complete()?;
        let settings = Box::new(OwnSettings { expiry, annotations, outbound, isolated, waits_for_node });
        let (key, kept) = cx.recall(body.bytes())?;
        let request_us = api.consensus.clock().monotonic_us();
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let own = own.unwrap_or_else(|| default_name("vm", id));
        let expected = cx.expected()?;
        let mut name = api.before_fork(project, name, id, &own).await?;
        if let Some(outbound) = &settings.outbound {
            let parent = api.find_newest(project, &name).await?;
            super::outbound::check_fork(cx, id, &own, &parent, outbound)?;
            // Another VM could get the name meanwhile.
            name = parent.id.to_string();
        }
        let name = &name;
        // A missing parent is reported below, unless the request is a repetition.
        let parent = api.find_newest(project, name).await.ok();
        if let Some(parent) = &parent {
            privileges::permit_fork(&cx.caller, &parent.spec.placement)?;
            expiry.map_or(Ok(()), |wanted| expiry::permit_fork(cx, &own, parent, wanted))?;
        }
        api.check_not_kept(id, parent.map(|parent| parent.node)).await?;
        let command = |vm: &VmRecord| {
            let (project, name, with) = (project.to_owned(), own.clone(), with.unwrap_or(id));
            let fork =
                Command::ForkVm { id, project, name, of: vm.id, with, suspended, own: settings.clone() };
            conditions::only_if(expected, Resource::Vm(vm.id), fork)
        };
        let (revision, done) = match api.change_vm(key, project, name, command).await {
            Err(failure) if failure.status == StatusCode::CONFLICT => {
                let parent = api.find(project, name).ok().filter(|parent| !parent.can_be_forked());
                parent.map_or(Ok(()), |parent| inactive::check_active(&parent))?;
                return Err(failure);
            }
            other => other?,
        };
        if let Answer::Vm { vm, created: true } = &done {
            api.local.requested(vm.id, vm.start, request_us);
        }
        api.vm_answer(revision, done)
    }
}

impl Operation for endpoint::RestoreVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RestoreVm>) -> Replied<VmView> {
        let api = &cx.api;
        let wanted = body.value()?;
        let (key, kept) = cx.recall(body.bytes())?;
        let request_us = api.consensus.clock().monotonic_us();
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        let snapshot = api.find_newest(&cx.project, &wanted.snapshot).await?;
        let (name, if_generation) =
            api.before_restore(key.as_ref(), &cx.name, &snapshot, if_generation).await?;
        let command = |vm: &VmRecord| Command::RestoreVm { id: vm.id, snapshot: snapshot.id, if_generation };
        let (revision, done) = api.change_vm(key, &cx.project, &name, command).await?;
        if let Answer::Vm { vm, .. } = &done {
            api.local.requested(vm.id, vm.start, request_us);
        }
        api.vm_answer(revision, done)
    }
}

impl Operation for endpoint::DeleteVm {
    type Options = RemoveVm;

    async fn run(cx: &Call<Self>, RemoveVm { force, keep, volumes }: RemoveVm, (): ()) -> Replied<VmView> {
        let api = &cx.api;
        let (revision, done) = cx
            .once(async |key, if_generation| {
                let name =
                    api.before_change(Event::BeforeDelete, key.as_ref(), &cx.project, &cx.name).await?;
                let anonymous = |vm: &VmRecord| anonymous::keep(&api.consensus.replica().state(), vm);
                let command = |vm: &VmRecord| match keep.or_else(|| anonymous(vm).filter(|_| !volumes)) {
                    Some(keep) => Command::DeleteVmKeepingDisk { id: vm.id, force, keep, if_generation },
                    None => Command::DeleteVm { id: vm.id, force, if_generation },
                };
                api.change_vm(key, &cx.project, &name, command).await
            })
            .await?;
        Ok(api.vm_answer(revision, done)?.with_status(StatusCode::ACCEPTED))
    }
}

/// See [`Api::find`].
pub(super) fn find(state: &crate::state::State, project: &str, name: &str) -> Result<Arc<VmRecord>, Failure> {
    if let Some(vm) = state.vm_named(project, name).or_else(|| as_in_compose(state, project, name)) {
        return Ok(Arc::clone(vm));
    }
    if name.len() < PREFIX_MIN {
        return Err(no_vm(name));
    }
    let mut matching = state.vms_by_id(name).filter(|vm| vm.project == project);
    match (matching.next(), matching.next()) {
        (Some(vm), None) => Ok(Arc::clone(vm)),
        (Some(a), Some(b)) => {
            let text = format!(
                "{name:?} is the beginning of several ids, among them those of {:?} and {:?}",
                a.name, b.name
            );
            Err(Failure::conflict(text).suggest("give more characters, or the name"))
        }
        (None, _) => Err(no_vm(name)),
    }
}

/// The VM of an application that Docker Compose would give this name. An alias shows its `container_name`.
fn as_in_compose<'a>(state: &'a crate::state::State, project: &str, name: &str) -> Option<&'a Arc<VmRecord>> {
    docker_names::check(name).ok()?;
    let vm = state.vm_named(project, &docker_names::plain(name))?;
    let is_meant =
        docker_names::replica(name).is_some() || vm.attachments.aliases.iter().any(|alias| alias == name);
    (is_meant && vm.spec.labels.contains_key(APP_LABEL)).then_some(vm)
}

pub(super) fn check_grace(grace_ms: Option<u64>) -> Result<(), Failure> {
    if grace_ms.is_some_and(|ms| ms > GRACE_MS_MAX) {
        let text = format!("0 to {GRACE_MS_MAX} milliseconds are allowed");
        return Err(Failure::field("grace_ms", "out_of_range", text));
    }
    Ok(())
}

fn no_vm(name: &str) -> Failure {
    Failure::not_found(format!("there is no VM {name:?}")).suggest("blixard ps --all lists the VMs")
}

impl Api {
    /// The VM with this name, id, or prefix of an id.
    ///
    /// # Errors
    /// 404, or 409 if the prefix fits several VMs.
    pub fn find(&self, project: &str, name: &str) -> Result<Arc<VmRecord>, Failure> {
        find(&self.consensus.replica().state(), project, name)
    }

    /// Like [`Self::find`], but if this node does not know the VM, it first catches up with the leader. So a
    /// VM is found that was just created through another node.
    ///
    /// # Errors
    /// 404 if there is none, 409 if the prefix fits several VMs, 503 if no leader can be asked.
    pub async fn find_newest(&self, project: &str, name: &str) -> Result<Arc<VmRecord>, Failure> {
        match self.find(project, name) {
            Err(failure) if failure.status == StatusCode::NOT_FOUND => {
                self.catch_up().await?;
                self.find(project, name)
            }
            found => found,
        }
    }

    /// Proposes a change of the VM with this name. If this node does not know the VM, it first catches up
    /// with the leader.
    ///
    /// # Errors
    /// As [`Self::find_newest`] and [`Self::propose`].
    async fn change_vm(
        &self,
        key: Option<Key>,
        project: &str,
        name: &str,
        mut command: impl FnMut(&VmRecord) -> Command,
    ) -> Result<(u64, Answer), Failure> {
        let mut caught_up = false;
        loop {
            match self.find(project, name) {
                Ok(vm) => match self.propose_raw(key.clone(), command(&vm)).await? {
                    // This node has applied the refused command, so by now it knows which VM has the name.
                    (_, Err(Refusal::NoVm)) if !caught_up => {}
                    (revision, outcome) => return Ok((revision, outcome?)),
                },
                Err(failure) if failure.status == StatusCode::NOT_FOUND && !caught_up => {
                    self.catch_up().await?;
                    // An earlier attempt of this request may have removed the VM.
                    if let Some(kept) = self.recall(key.as_ref())? {
                        return Ok(kept);
                    }
                }
                Err(failure) => return Err(failure),
            }
            caught_up = true;
        }
    }

    /// The answer to a change of a VM.
    ///
    /// # Errors
    /// 500 if the state returned something else.
    pub(super) fn vm_answer(&self, revision: u64, done: Answer) -> Replied<VmView> {
        let Answer::Vm { vm, created } = done else {
            return Err(Failure::internal("the state returned something other than a VM"));
        };
        let status = if created { StatusCode::CREATED } else { StatusCode::OK };
        let host = self.local.host();
        let seen = view(self, &self.consensus.replica().state(), &host, &vm);
        Ok(Reply::at(revision, seen).with_status(status).tagged(Some(vm.generation)))
    }

    /// Checks everything about a new or changed VM that can be checked before it is proposed. The result has
    /// the stored form of the specification.
    ///
    /// # Errors
    /// 422 with all wrong fields, or 507.
    pub fn check(&self, project: &str, parsed: Parsed<CreateVm>) -> Result<CreateVm, Failure> {
        let Parsed { value, mut details } = parsed;
        let Some(mut wanted) = value else { return Err(Failure::invalid(details)) };
        blixard_api::compat::store(&mut wanted.spec);
        let known: Vec<String> = details.iter().map(|d| d.field.clone()).collect();
        validate::names(project, wanted.name.as_deref(), &mut details);
        validate::mounts(&wanted.attachments, &mut details);
        shares::check(&wanted.attachments, &mut details);
        validate::limits(wanted.attachments.limits, &mut details);
        inactive::check_idle_time(&wanted.attachments, &mut details);
        let state = self.consensus.replica().state();
        // A digest stays as it is: the name may refer to another version later.
        if wanted.spec.image.parse::<Digest>().is_err()
            && let Some(image) = state.image_called(project, &wanted.spec.image)
        {
            wanted.spec.image.clone_from(&image.name);
        }
        validate::spec(&state, project, &wanted.spec, &known, &mut details);
        storages::defaults::check(&state, project, &mut wanted, &mut details);
        secrets::check(&state, project, &wanted.spec, &wanted.attachments.secrets, &mut details);
        vm_network::check(&state, project, &mut wanted.spec, &mut wanted.attachments, &mut details);
        super::outbound::check_vm(&state, project, &wanted, &mut details);
        if let Some(vm) = state.vm(wanted.id).filter(|vm| vm.project == project) {
            port_scopes::keep(&mut wanted.attachments, &vm.attachments);
        }
        port_scopes::store(&mut wanted.attachments);
        drop(state);
        if !details.is_empty() {
            let no_image = details.iter().any(|d| d.field == "spec.image");
            let failure = Failure::invalid(details);
            return Err(if no_image {
                failure
                    .suggest("blixard image ls lists the images, blixard pull IMAGE gets one from a registry")
            } else {
                failure
            });
        }
        if let Some(has) = self.most_memory().filter(|has| u64::from(wanted.spec.memory_mib) > *has) {
            let asked = wanted.spec.memory_mib;
            let text = format!("{asked} MiB of memory asked for, no node has more than {has} MiB");
            return Err(Failure::no_capacity(text).suggest("ask for less memory"));
        }
        Ok(wanted)
    }

    /// The memory of the largest node in MiB; `None` until all nodes have reported theirs.
    fn most_memory(&self) -> Option<u64> {
        // The report of this node's own agent may be newer than the replicated state.
        let here = self.local.host().seen.map(|seen| seen.report.capacity.memory_mib).filter(|mib| *mib > 0);
        let state = self.consensus.replica().state();
        let of = |node: &Arc<crate::state::NodeRecord>| {
            let own = here.filter(|_| node.id == self.consensus.node());
            own.or(node.offer.capacity.map(|capacity| capacity.memory_mib))
        };
        state.nodes().map(of).collect::<Option<Vec<u64>>>()?.into_iter().max()
    }
}
