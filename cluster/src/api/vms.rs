//! VMs: create, fork, list, read, start, stop, delete.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use blixard_agent_api::Digest;
use blixard_api::vm::{CreateVm, ForkVm, RestoreVm, StartVm, StopVm, VmView};
use blixard_api::{PAGE_ITEMS_MAX, Page, VmId};
use serde::de::DeserializeOwned;

use super::error::Failure;
use super::mutate::begin;
use super::permit::Grant;
use super::query::Parameters;
use super::view::view;
use super::{Api, Shared, answer, body, conditions, guest_names, mutate, validate, vm_network, wait};
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::state::apply::NO_NETWORK;
use crate::state::level::CONTROL_LEVEL;
use crate::state::records::labels_match;
use crate::state::{Answer, Command, Key, Refusal, Resource, VmRecord};

/// Shortest prefix of an id that names a VM.
const PREFIX_MIN: usize = 4;
/// Longest grace time of a stop in milliseconds (a day).
pub const GRACE_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// `POST /v1/projects/{project}/vms`
pub async fn create(
    State(api): State<Shared>,
    Path(project): Path<String>,
    Extension(caller): Extension<Grant>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let dry_run = Parameters::of(&parts.uri, &["dry_run"])?.flag("dry_run")?;
    let expected = conditions::expected(&parts.headers)?;
    let bytes = body::read(&parts.headers, content).await?;
    let request_us = api.consensus.clock().monotonic_us();
    let key = mutate::key(&parts, &bytes)?;
    let list = Resource::Vms(project.clone());
    if let Some((revision, kept)) = api.recall_or_check(key.as_ref(), expected, list).await? {
        return api.vm_answer(revision, kept);
    }
    let wanted = match api.check(&project, body::parse(&bytes)?) {
        // An image may just have been added, or a larger node may have joined, through another node.
        Err(failure)
            if failure.status == StatusCode::INSUFFICIENT_STORAGE
                || failure.body.details.iter().any(|detail| detail.code == "not_found") =>
        {
            api.catch_up().await?;
            // An earlier attempt of this request may have succeeded while the image was still there.
            if let Some((revision, kept)) = api.recall(key.as_ref())? {
                return api.vm_answer(revision, kept);
            }
            api.check(&project, body::parse(&bytes)?)?
        }
        checked => checked?,
    };
    let ports = &wanted.attachments.ports;
    vm_network::refuse_administration(&caller, &api.consensus.replica().state(), ports, &[])?;
    if dry_run {
        let revision = {
            let state = api.consensus.replica().state();
            state.check_quota(&project, &wanted.spec)?;
            state.revision()
        };
        return Ok(answer(StatusCode::OK, revision, &api.explain(&caller, &project, &wanted)?));
    }
    let name = wanted.name.unwrap_or_else(|| default_name("vm", wanted.id));
    let subject = || Subject::new_vm(&project, &name, wanted.id, &wanted.spec, &wanted.attachments);
    api.before_create(&project, wanted.id, subject).await?;
    api.ensure_kernel(&wanted.spec).await?;
    api.ensure_readable(&wanted.spec.image, wanted.spec.kernel.as_deref()).await?;
    api.ensure_network(&project, &wanted.spec).await?;
    let config = (wanted.spec, wanted.attachments);
    let (revision, done) =
        api.create_placed(&caller, (key, expected), wanted.id, project, name, config).await?;
    if let Answer::Vm { vm, created: true } = &done {
        api.local.requested(vm.id, vm.start, request_us);
    }
    api.vm_answer(revision, done)
}

/// The kind of object and the last 8 characters of its id, which are random.
pub fn default_name(kind: &str, id: VmId) -> String {
    let text = id.to_string().to_ascii_lowercase();
    let end: String = text.chars().skip(text.len().saturating_sub(8)).collect();
    format!("{kind}-{end}")
}

/// `GET /v1/projects/{project}/vms`
pub async fn list(
    State(api): State<Shared>,
    Path(project): Path<String>,
    Extension(caller): Extension<Grant>,
    request: Request,
) -> Result<Response, Failure> {
    let listing = api.listing(request.uri(), true).await?;
    let list = Resource::Vms(project.clone());
    let version = conditions::list_tag(&api.consensus.replica().state(), &list, listing.after.as_deref());
    let next = |Listing { limit, after, labels }: &Listing| {
        let host = api.local.host();
        let state = api.consensus.replica().state();
        let matching =
            state.vms_of(&project, after.as_deref()).filter(|vm| labels_match(&vm.spec.labels, labels));
        let views = matching.map(|vm| view(&api, &state, &host, vm));
        page(views, *limit, state.revision(), |vm: &VmView| &vm.name)
    };
    let page = super::items::readable(&caller, listing, next).await;
    Ok(conditions::tagged(answer(StatusCode::OK, page.revision, &page), version))
}

/// What a request for a list asks for.
pub struct Listing {
    /// Maximum number of items.
    pub limit: usize,
    /// The name after which the page begins.
    pub after: Option<String>,
    /// Labels that all items must have.
    pub labels: Vec<(String, String)>,
}

/// The labels that all items of a list must have.
///
/// # Errors
/// 422.
fn labels(parameters: &Parameters) -> Result<Vec<(String, String)>, Failure> {
    parameters
        .all("label")
        .map(|text| text.split_once('=').map(|(k, v)| (k.to_owned(), v.to_owned())))
        .collect::<Option<_>>()
        .ok_or_else(|| Failure::field("label", "bad_format", "key=value is needed"))
}

/// The maximum number of items on a page.
///
/// # Errors
/// 422.
pub fn limit(parameters: &Parameters) -> Result<usize, Failure> {
    let most = u64::try_from(PAGE_ITEMS_MAX).unwrap_or(u64::MAX);
    let limit = parameters.number("limit", 1, most)?.unwrap_or(most);
    Ok(usize::try_from(limit).unwrap_or(PAGE_ITEMS_MAX))
}

/// The name after which a page begins.
///
/// # Errors
/// 422.
pub fn cursor(parameters: &Parameters) -> Result<Option<&str>, Failure> {
    let Some(text) = parameters.text("cursor")? else { return Ok(None) };
    let form = "must be the cursor that the previous page returned";
    text.strip_prefix("after:").map(Some).ok_or_else(|| Failure::field("cursor", "bad_format", form))
}

/// The first `limit` items, and where the next page begins when there are more.
pub fn page<T>(
    items: impl Iterator<Item = T>,
    limit: usize,
    revision: u64,
    name: impl Fn(&T) -> &String,
) -> Page<T> {
    let mut items: Vec<T> = items.take(limit.saturating_add(1)).collect();
    let more = items.len() > limit;
    items.truncate(limit);
    let cursor = items.last().filter(|_| more).map(|item| format!("after:{}", name(item)));
    Page { items, cursor, revision }
}

pub(super) async fn read(api: &Api, project: &str, name: &str, uri: &Uri) -> Result<Response, Failure> {
    let parameters = Parameters::of(uri, &["wait", "linearizable", "timeout_ms", "min_revision"])?;
    let wanted = wait::wanted(&parameters)?;
    api.at_least(&parameters).await?;
    let id = api.find(project, name)?.id;
    if let Some((states, time)) = wanted {
        api.wait_for(id, &states, time).await?;
    }
    let host = api.local.host();
    let state = api.consensus.replica().state();
    let vm = state.vm(id).ok_or_else(|| no_vm(name))?;
    let response = answer(StatusCode::OK, state.revision(), &view(api, &state, &host, vm));
    Ok(conditions::tagged(response, Some(vm.generation)))
}

pub(super) async fn start(
    api: &Api,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let (wanted, key, kept) = begin(api, &parts, content, optional::<StartVm>).await?;
    let request_us = api.consensus.clock().monotonic_us();
    if let Some((revision, kept)) = kept {
        return api.vm_answer(revision, kept);
    }
    let if_generation = mutate::if_match(&parts.headers)?;
    let mut start_before = None;
    let command = |vm: &VmRecord| {
        start_before = Some(vm.start);
        if wanted.rescue {
            Command::RescueVm { id: vm.id, if_generation }
        } else {
            Command::StartVm { id: vm.id, if_generation }
        }
    };
    let (revision, done) = api.change_vm(key, project, name, command).await?;
    if let Answer::Vm { vm, .. } = &done
        && start_before.is_some_and(|before| vm.start > before)
    {
        api.local.requested(vm.id, vm.start, request_us);
    }
    api.vm_answer(revision, done)
}

pub(super) async fn stop(
    api: &Api,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let (wanted, key, kept) = api.begin_stop(&parts, content).await?;
    if let Some((revision, kept)) = kept {
        return api.vm_answer(revision, kept);
    }
    let if_generation = mutate::if_match(&parts.headers)?;
    let name = &api.before_change(Event::BeforeStop, key.as_ref(), project, name).await?;
    let command = |vm: &VmRecord| Command::StopVm { id: vm.id, grace_ms: wanted.grace_ms, if_generation };
    let (revision, done) = api.change_vm(key, project, name, command).await?;
    api.vm_answer(revision, done)
}

pub(super) async fn fork(
    api: &Api,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let read = |bytes: &[u8]| {
        let mut parsed = body::parse::<ForkVm>(bytes)?;
        let own = parsed.value.as_ref().and_then(|fork| fork.name.as_deref());
        validate::names(project, own, &mut parsed.details);
        parsed.complete()
    };
    let (ForkVm { id, name: own, with, suspended }, key, kept) = begin(api, &parts, content, read).await?;
    let request_us = api.consensus.clock().monotonic_us();
    if let Some((revision, kept)) = kept {
        return api.vm_answer(revision, kept);
    }
    let own = own.unwrap_or_else(|| default_name("vm", id));
    let mut expected = conditions::expected(&parts.headers)?;
    if expected.is_some() && api.feature_level() < CONTROL_LEVEL {
        // The command cannot carry the condition here, and clients of older releases may send it.
        let parent = api.find_newest(project, name).await?.id;
        api.check_now(expected.take(), Resource::Vm(parent)).await?;
    }
    let name = &api.before_fork(project, name, id, &own).await?;
    // A missing parent is reported below, unless the request is a repetition.
    let node = api.find_newest(project, name).await.ok().map(|parent| parent.node);
    api.check_not_kept(id, node).await?;
    let command = |vm: &VmRecord| {
        let (project, name, with) = (project.to_owned(), own.clone(), with.unwrap_or(id));
        let fork = Command::ForkVm { id, project, name, of: vm.id, with, suspended };
        conditions::only_if(expected, Resource::Vm(vm.id), fork)
    };
    let (revision, done) = api.change_vm(key, project, name, command).await?;
    if let Answer::Vm { vm, created: true } = &done {
        api.local.requested(vm.id, vm.start, request_us);
    }
    api.vm_answer(revision, done)
}

pub(super) async fn restore(
    api: &Api,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let read = |bytes: &[u8]| body::parse::<RestoreVm>(bytes)?.complete();
    let (wanted, key, kept) = begin(api, &parts, content, read).await?;
    let request_us = api.consensus.clock().monotonic_us();
    if let Some((revision, kept)) = kept {
        return api.vm_answer(revision, kept);
    }
    let if_generation = mutate::if_match(&parts.headers)?;
    let snapshot = api.find_newest(project, &wanted.snapshot).await?;
    let (name, if_generation) = api.before_restore(key.as_ref(), name, &snapshot, if_generation).await?;
    let command = |vm: &VmRecord| Command::RestoreVm { id: vm.id, snapshot: snapshot.id, if_generation };
    let (revision, done) = api.change_vm(key, project, &name, command).await?;
    if let Answer::Vm { vm, .. } = &done {
        api.local.requested(vm.id, vm.start, request_us);
    }
    api.vm_answer(revision, done)
}

/// Reads a body that may be empty.
pub(super) fn optional<T: Default + DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    if bytes.is_empty() { Ok(T::default()) } else { body::parse(bytes)?.complete() }
}

/// `DELETE /v1/projects/{project}/vms/{name}`
pub async fn delete(
    State(api): State<Shared>,
    Path((project, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    let parameters = Parameters::of(&parts.uri, &["force", "keep_disk"])?;
    let (force, keep) = (parameters.flag("force")?, parameters.value("keep_disk", "stays or expires")?);
    let (revision, done) = mutate::once(&api, &parts, async |key, if_generation| {
        let name = api.before_change(Event::BeforeDelete, key.as_ref(), &project, &name).await?;
        let command = |vm: &VmRecord| match keep {
            Some(keep) => Command::DeleteVmKeepingDisk { id: vm.id, force, keep, if_generation },
            None => Command::DeleteVm { id: vm.id, force, if_generation },
        };
        api.change_vm(key, &project, &name, command).await
    })
    .await?;
    let mut response = api.vm_answer(revision, done)?;
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}

/// See [`Api::find`].
pub(super) fn find(state: &crate::state::State, project: &str, name: &str) -> Result<Arc<VmRecord>, Failure> {
    if let Some(vm) = state.vm_named(project, name) {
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

fn no_vm(name: &str) -> Failure {
    Failure::not_found(format!("there is no VM {name:?}")).suggest("blixard ps --all lists the VMs")
}

impl Api {
    /// Reads a request for a list, and waits until this node knows the revision that it names.
    ///
    /// # Errors
    /// 422 if a parameter is wrong; 408 or 503 if this node does not get to that revision.
    pub async fn listing(&self, uri: &Uri, has_labels: bool) -> Result<Listing, Failure> {
        let mut possible = vec!["limit", "cursor", "linearizable", "min_revision", "timeout_ms"];
        possible.extend(has_labels.then_some("label"));
        let parameters = Parameters::of(uri, &possible)?;
        self.at_least(&parameters).await?;
        let after = cursor(&parameters)?.map(str::to_owned);
        Ok(Listing { limit: limit(&parameters)?, after, labels: labels(&parameters)? })
    }

    /// Begins a request that stops a VM: returns what `begin` does.
    ///
    /// # Errors
    /// 422 if the grace time is too long, and as `begin`.
    pub async fn begin_stop(
        &self,
        parts: &Parts,
        content: Body,
    ) -> Result<(StopVm, Option<Key>, Option<(u64, Answer)>), Failure> {
        let begun = begin(self, parts, content, optional::<StopVm>).await?;
        if begun.0.grace_ms > GRACE_MS_MAX {
            let text = format!("0 to {GRACE_MS_MAX} milliseconds are allowed");
            return Err(Failure::field("grace_ms", "out_of_range", text));
        }
        Ok(begun)
    }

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
    pub async fn change_vm(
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
    pub fn vm_answer(&self, revision: u64, done: Answer) -> Result<Response, Failure> {
        let Answer::Vm { vm, created } = done else {
            return Err(Failure::internal("the state returned something other than a VM"));
        };
        let status = if created { StatusCode::CREATED } else { StatusCode::OK };
        let host = self.local.host();
        let seen = view(self, &self.consensus.replica().state(), &host, &vm);
        Ok(conditions::tagged(answer(status, revision, &seen), Some(vm.generation)))
    }

    /// Checks everything about a new or changed VM that can be checked before it is proposed.
    ///
    /// # Errors
    /// 422 with all wrong fields, or 507.
    pub fn check(&self, project: &str, parsed: body::Parsed<CreateVm>) -> Result<CreateVm, Failure> {
        let body::Parsed { value, mut details } = parsed;
        let Some(mut wanted) = value else { return Err(Failure::invalid(details)) };
        let known: Vec<String> = details.iter().map(|d| d.field.clone()).collect();
        validate::names(project, wanted.name.as_deref(), &mut details);
        validate::mounts(&wanted.attachments.mounts, &mut details);
        validate::limits(wanted.attachments.limits, &mut details);
        let has_network = wanted.spec.network.as_deref() != Some(NO_NETWORK);
        guest_names::check(&wanted.attachments, has_network, &mut details);
        let state = self.consensus.replica().state();
        // A digest stays as it is: the name may refer to another version later.
        if wanted.spec.image.parse::<Digest>().is_err()
            && let Some(image) = state.image_called(&wanted.spec.image)
        {
            wanted.spec.image.clone_from(&image.name);
        }
        validate::spec(&state, &wanted.spec, &known, &mut details);
        super::secrets::check(&state, project, &wanted.spec, &wanted.attachments.secrets, &mut details);
        vm_network::check(&state, project, &wanted.spec, &mut wanted.attachments, &mut details);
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
