//! The services of projects, which lead connections to one of several VMs.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::attachments::{Attachments, Port};
use blixard_api::nic::NO_NETWORK;
use blixard_api::port_scope::PortScope;
use blixard_api::removal::ServiceStep;
use blixard_api::service::{Backend, CreateService, DRAIN_MS_MAX, ServiceConfig, ServiceView, UpdateService};
use blixard_api::vm::VmSpec;
use blixard_api::{Detail, Page, ProjectStr, VmId, endpoint, labels};
use blixard_policy::Action;
use http::StatusCode;
use serde_json::json;

use super::authz::Grant;
use super::error::detail;
use super::options::{Freshness, Labelled, Listing};
use super::vm_admission::{self, admit};
use super::vms::{validate, vm_network};
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, conditions, exposure, items, lookup};
use crate::hooks::notice::Publication;
use crate::state::address::Target;
use crate::state::service::{ServiceChange, ServiceCommand, ServiceRecord, ServiceRefusal, VmPorts};
use crate::state::{Answer, Command, Outcome, Resource, State, VmRecord, labels_match};

/// Most labels of a selector.
const SELECTOR_MAX: usize = 16;
/// Most VMs whose ports change together with a service.
const VM_PORTS_MAX: usize = 256;

impl From<ServiceRefusal> for Failure {
    fn from(refusal: ServiceRefusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            ServiceRefusal::Unknown(_) => Self::not_found(text).suggest("blixard service ls"),
            ServiceRefusal::NameTaken(name) => {
                Self::conflict(text).suggest(format!("choose another name, or: blixard service rm {name}"))
            }
            ServiceRefusal::NameOfVm(_) => {
                Self::conflict(text).suggest("choose another name, or rename the VM")
            }
            ServiceRefusal::TooMany(_) | ServiceRefusal::TooManyBackends(_) => {
                Self::no_capacity(text).suggest("remove services that are not needed: blixard service ls")
            }
        }
    }
}

/// A service with all its VMs. Policies decide which of them a caller sees, once the state is unlocked.
pub(super) struct Unfiltered {
    view: ServiceView,
    backends: Vec<(Backend, Arc<VmRecord>)>,
}

impl Unfiltered {
    pub(super) fn of(state: &State, service: &ServiceRecord) -> Self {
        let backends = state.members_of(service).map(|vm| {
            let node = state.node(vm.node).filter(|_| vm.has_node()).map(|node| node.name.clone());
            (Backend { vm: vm.name.clone(), node, state: state.backend_state(vm) }, Arc::clone(vm))
        });
        let view = ServiceView { spec: ServiceConfig::clone(&service.spec), ..names_view(state, service) };
        Self { view, backends: backends.collect() }
    }

    pub(super) async fn shown_to(self, caller: &Grant) -> ServiceView {
        let Self { mut view, backends } = self;
        for (backend, vm) in backends {
            if caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels) {
                view.backends.push(backend);
            }
            caller.pace().await;
        }
        view.backends.sort_by(|one, other| one.vm.cmp(&other.vm));
        view
    }
}

impl items::Item for Unfiltered {
    fn name(&self) -> &str {
        &self.view.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::ServiceRead, &self.view.project, &self.view.name, &self.view.spec.labels)
    }
}

async fn shown(cx: &Context, reply: Reply<Unfiltered>) -> Reply<ServiceView> {
    let (service, reply) = reply.split();
    let view = service.shown_to(&cx.caller).await;
    reply.map(|()| view)
}

impl Operation for endpoint::ListServices {
    type Options = Labelled;

    async fn run(cx: &Call<Self>, Labelled(listing): Labelled, (): ()) -> Replied<Page<ServiceView>> {
        let next = |listing: &Listing| page(&cx.api.consensus.replica().state(), &cx.project, listing);
        let (page, reply) = items::list(cx, listing, Resource::Services, next).await?.split();
        let mut items = Vec::with_capacity(page.items.len());
        for service in page.items {
            items.push(service.shown_to(&cx.caller).await);
        }
        Ok(reply.map(|()| Page { items, cursor: page.cursor, revision: page.revision }))
    }
}

fn page(state: &State, project: &ProjectStr, listing: &Listing) -> Page<Unfiltered> {
    let services = state.services_of_project(project, listing.after.as_deref());
    let services = services.filter(|it| labels_match(&it.spec.labels, &listing.labels));
    let services = services.map(|it| Unfiltered::of(state, it));
    items::page(services, listing.limit, state.revision(), |service| &service.view.name)
}

impl Operation for endpoint::GetService {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<ServiceView> {
        Ok(shown(cx, items::read(cx, freshness, find).await?).await)
    }
}

fn find(state: &State, project: &ProjectStr, name: &str) -> items::Found<Unfiltered> {
    let service = state.service(project, name).ok_or_else(|| ServiceRefusal::Unknown(name.to_owned()))?;
    Ok((Unfiltered::of(state, service), Some(state.version(&resource(project, name)))))
}

impl Operation for endpoint::CreateService {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateService>) -> Replied<ServiceView> {
        let name = body.parse()?.value.map(|request| request.name).unwrap_or_default();
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return answer(cx, StatusCode::CREATED, revision, kept).await;
        }
        cx.api.catch_up().await?;
        let done = exposure::propose_checked(cx, key, &basis(cx, &name), || creation(cx, &body)).await?;
        finish(cx, StatusCode::CREATED, done).await
    }
}

async fn creation(cx: &Context, body: &Input<CreateService>) -> Result<Command, Failure> {
    let mut parsed = body.parse()?;
    if let Some(CreateService { name, spec, .. }) = &mut parsed.value {
        validate::names(&cx.project, Some(name.as_str()), &mut parsed.details);
        parsed.details.extend(check(cx, spec, "spec."));
    }
    let CreateService { name, spec, vm_ports } = parsed.complete()?;
    permit_names(cx, &name, &spec)?;
    let vms = check_vm_ports(cx, vm_ports).await?;
    prepare(cx, &name, &spec, &ServiceConfig::default(), "spec.").await?;
    let command = ServiceChange::Create(spec).with_vms(&cx.project, &name, vms);
    cx.guarded(Resource::Services(cx.project.clone()), command)
}

impl Operation for endpoint::UpdateService {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<UpdateService>) -> Replied<ServiceView> {
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return answer(cx, StatusCode::OK, revision, kept).await;
        }
        cx.api.catch_up().await?;
        let done = exposure::propose_checked(cx, key, &basis(cx, &cx.name), || change(cx, &body)).await?;
        finish(cx, StatusCode::OK, done).await
    }
}

async fn change(cx: &Context, body: &Input<UpdateService>) -> Result<Command, Failure> {
    let mut parsed = body.parse()?;
    let known = cx.api.consensus.replica().state().service(&cx.project, &cx.name).cloned();
    let before = &known.ok_or_else(|| ServiceRefusal::Unknown(cx.name.clone()))?.spec;
    let mut spec = parsed.value.clone().unwrap_or_default().applied_to(before);
    parsed.details.extend(check(cx, &mut spec, ""));
    let mut update = parsed.complete()?;
    if (&spec.aliases, &spec.network) != (&before.aliases, &before.network) {
        permit_names(cx, &cx.name, &spec)?;
    }
    let vms = check_vm_ports(cx, std::mem::take(&mut update.vm_ports)).await?;
    prepare(cx, &cx.name, &spec, before, "").await?;
    update.network = update.network.and(Some(spec.network));
    update.ports = update.ports.and(Some(spec.ports));
    let command = ServiceChange::Update(update).with_vms(&cx.project, &cx.name, vms);
    cx.guarded(resource(&cx.project, &cx.name), command)
}

impl Operation for endpoint::DeleteService {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<ServiceView> {
        let command = ServiceChange::Delete.of(&cx.project, &cx.name);
        let (key, command) = (cx.key(&[])?, cx.guarded(resource(&cx.project, &cx.name), command)?);
        finish(cx, StatusCode::OK, cx.api.propose_raw(key, command).await?).await
    }
}

/// What decides whether a change of a service exposes VMs.
fn basis(cx: &Context, name: &str) -> [Resource; 2] {
    [resource(&cx.project, name), Resource::Addresses(cx.project.clone())]
}

fn resource(project: &ProjectStr, name: &str) -> Resource {
    Resource::Service(project.to_owned(), name.to_owned())
}

/// Network, names and ports follow the rules for those of a VM.
fn as_vm(spec: &ServiceConfig) -> (VmSpec, Attachments) {
    let ServiceConfig { network, ports, aliases, .. } = spec.clone();
    (
        VmSpec { network: Some(network), ..VmSpec::of_image("") },
        Attachments { ports, aliases, ..Attachments::default() },
    )
}

/// Gives the fields the names that they have in the request.
fn rename(details: &mut [Detail], prefix: &str) {
    for Detail { field, .. } in details {
        *field = format!("{prefix}{}", field.rsplit('.').next().unwrap_or_default());
    }
}

/// Finds all wrong fields, and writes network and ports in one form.
fn check(cx: &Context, spec: &mut ServiceConfig, prefix: &str) -> Vec<Detail> {
    let mut found = Vec::new();
    let mut wrong = |field: &str, code: &str, text: String| found.push(detail(field, code, text));
    if !(1..=SELECTOR_MAX).contains(&spec.selector.len()) {
        wrong("selector", "out_of_range", format!("1 to {SELECTOR_MAX} labels are needed, such as app=web"));
    }
    for (field, all) in [("selector", &spec.selector), ("labels", &spec.labels)] {
        for (code, text) in labels::problems(all) {
            wrong(field, code, text);
        }
    }
    if spec.drain_ms > DRAIN_MS_MAX {
        wrong("drain_ms", "out_of_range", format!("at most {} s are allowed", DRAIN_MS_MAX / 1000));
    }
    if spec.network == NO_NETWORK {
        wrong("network", "bad_format", "a service needs the network of its VMs".into());
    }
    for port in &mut spec.ports {
        if port.scope.replace(PortScope::Cluster) == Some(PortScope::Host) {
            wrong("ports", "bad_format", format!("{port}: a service has no host; leave out the scope"));
        }
    }
    let (mut vm, mut attachments) = as_vm(spec);
    vm_network::check(
        &cx.api.consensus.replica().state(),
        &cx.project,
        &mut vm,
        &mut attachments,
        &mut found,
    );
    (spec.network, spec.ports) = (vm.network.unwrap_or_default(), attachments.ports);
    rename(&mut found, prefix);
    found
}

/// A service takes the clients of the VMs whose names it hides, so the caller must be allowed to change them.
fn permit_names(cx: &Context, name: &str, spec: &ServiceConfig) -> Result<(), Failure> {
    let is_hidden = |other: &String| {
        name.eq_ignore_ascii_case(other) || spec.aliases.iter().any(|it| it.eq_ignore_ascii_case(other))
    };
    let mut vms: Vec<_> = cx.api.consensus.replica().state().vms_of(&cx.project, None).cloned().collect();
    vms.retain(|vm| {
        let mut nics = vm.attachments.nics(&vm.spec).into_iter().filter(|nic| nic.network == spec.network);
        is_hidden(&vm.name)
            || nics.any(|nic| nic.aliases.iter().chain(&vm.attachments.hostname).any(is_hidden))
    });
    vms.iter().try_for_each(|vm| cx.caller.need_for(Action::VmUpdate, &vm.name, &vm.spec.labels))
}

/// Other ports of a VM need the same rights and hooks as in an update of that VM.
async fn check_vm_ports(
    cx: &Context,
    wanted: BTreeMap<String, Vec<Port>>,
) -> Result<BTreeMap<VmId, VmPorts>, Failure> {
    if wanted.len() > VM_PORTS_MAX {
        return Err(Failure::field(
            "vm_ports",
            "out_of_range",
            format!("at most {VM_PORTS_MAX} are allowed"),
        ));
    }
    let named = |mut failure: Failure| {
        failure.body.details.iter_mut().for_each(|detail| "vm_ports".clone_into(&mut detail.field));
        failure
    };
    let mut checked = BTreeMap::new();
    for (name, ports) in wanted {
        let vm = lookup::vm(&cx.api.consensus.replica().state(), &cx.project, &name)?;
        cx.caller.need_for(Action::VmUpdate, &vm.name, &vm.spec.labels)?;
        let patch = json!({ "attachments": { "ports": ports } });
        let update = cx.api.patched(&vm, &patch).map_err(named)?;
        let update = admit(&cx.caller, &cx.api.consensus.replica().state(), update, &*vm).map_err(named)?;
        cx.api.before_update(&vm, &update, Some(vm.generation)).await?;
        checked.insert(vm.id, VmPorts { generation: vm.generation, ports: update.attachments.ports.clone() });
    }
    Ok(checked)
}

/// Checks the settings of a step and the caller's rights, but asks no hook. Returns the ports that are new.
pub(super) fn rehearse(cx: &Context, step: &mut ServiceStep) -> Result<Vec<Port>, Failure> {
    let ServiceStep { name, is_new, spec, .. } = step;
    let mut details = check(cx, spec, "");
    validate::names(&cx.project, Some(name), &mut details);
    if !details.is_empty() {
        return Err(Failure::invalid(details));
    }
    let known = cx.api.consensus.replica().state().service(&cx.project, name).filter(|_| !*is_new).cloned();
    let before = known.map(|known| known.spec.clone()).unwrap_or_default();
    match is_new {
        true => cx.caller.need_for(Action::ServiceCreate, name, &spec.labels)?,
        false => cx.caller.need_for(Action::ServiceUpdate, name, &before.labels)?,
    }
    if permit_exposure(cx, name, spec, &before, "")?.is_some() {
        cx.api.hooks.permit_publishing(&cx.project)?;
    }
    Ok(new_ports(spec, &before))
}

fn new_ports(spec: &ServiceConfig, before: &ServiceConfig) -> Vec<Port> {
    spec.ports.iter().filter(|port| !before.ports.contains(port)).cloned().collect()
}

/// Checks that the caller may publish the service, and creates the default network if it is missing.
async fn prepare(
    cx: &Context,
    name: &str,
    spec: &ServiceConfig,
    before: &ServiceConfig,
    prefix: &str,
) -> Result<(), Failure> {
    if let Some(publication) = permit_exposure(cx, name, spec, before, prefix)? {
        vm_network::refuse_listening(&cx.api, &new_ports(spec, before)).await?;
        cx.api.hooks.before_publish(&publication).await?;
    }
    let (vm, attachments) = as_vm(spec);
    cx.api.ensure_network(&cx.project, &vm, &attachments).await
}

/// Checks the rights for what a change exposes. Returns what the hooks must agree to, if anything.
fn permit_exposure(
    cx: &Context,
    name: &str,
    spec: &ServiceConfig,
    before: &ServiceConfig,
    prefix: &str,
) -> Result<Option<Publication>, Failure> {
    let has_other_vms = (&spec.selector, &spec.network) != (&before.selector, &before.network);
    let target = Target::Service(name.to_owned());
    let has_address =
        cx.api.consensus.replica().state().addresses_in(&cx.project).any(|it| it.target == target);
    let is_published = has_address || !spec.ports.is_empty();
    let exposes_more = !new_ports(spec, before).is_empty() || (is_published && has_other_vms);
    if exposes_more {
        let (ports, before) = (&spec.ports, &before.ports);
        vm_admission::ports::permit(&cx.caller, &cx.api.consensus.replica().state(), ports, before).map_err(
            |mut failure| {
                rename(&mut failure.body.details, prefix);
                failure
            },
        )?;
        exposure::permit_selector(cx, spec)?;
    }
    // A hook may have agreed because of a label.
    let needs_consent = exposes_more || (is_published && spec.labels != before.labels);
    Ok(needs_consent.then(|| Publication::service(&cx.project, name, spec, has_address)))
}

async fn finish(
    cx: &Context,
    status: StatusCode,
    (revision, outcome): (u64, Outcome),
) -> Replied<ServiceView> {
    // A script connects to a new port at once. A removal does not wait, because a VM may be about to get it.
    if let Ok(Answer::Service(service)) = &outcome
        && !service.spec.ports.is_empty()
        && cx.api.consensus.replica().state().service(&service.project, &service.name).is_some()
    {
        cx.api.until_routed(revision).await;
    }
    answer(cx, status, revision, outcome.map_err(|refusal| vm_network::shown_to(&cx.caller, refusal))?).await
}

async fn answer(cx: &Context, status: StatusCode, revision: u64, done: Answer) -> Replied<ServiceView> {
    let Answer::Service(service) = done else {
        return Err(Failure::internal("the state returned something other than a service"));
    };
    let reply = {
        let (state, resource) =
            (cx.api.consensus.replica().state(), resource(&service.project, &service.name));
        conditions::change_answer(&state, &resource, status, revision, Unfiltered::of(&state, &service))
    };
    Ok(shown(cx, reply).await)
}

/// What the audit log records of a change: the settings that decide who reaches which VMs.
pub(super) fn summary(command: &ServiceCommand) -> String {
    let UpdateService { selector, network, ports, .. } = match command.change.clone() {
        ServiceChange::Create(spec) => spec.into(),
        ServiceChange::Update(update) => update,
        ServiceChange::Delete => UpdateService::default(),
    };
    let ports = ports.into_iter().flatten().map(|port| format!("port {port}"));
    let selector = selector.into_iter().flatten().map(|(key, value)| format!("selector {key}={value}"));
    let vms = command.vms.iter().map(|(id, VmPorts { ports, .. })| {
        format!("ports of VM {id} [{}]", ports.iter().map(Port::to_string).collect::<Vec<_>>().join(" "))
    });
    let network = network.map(|name| format!("network {name}"));
    ports.chain(network).chain(selector).chain(vms).collect::<Vec<_>>().join(", ")
}

/// What the name server learns of a service.
pub(super) fn names_view(state: &State, service: &ServiceRecord) -> ServiceView {
    let (network, aliases) = (service.spec.network.clone(), service.spec.aliases.clone());
    ServiceView {
        id: service.id,
        name: service.name.clone(),
        project: service.project.clone(),
        spec: ServiceConfig { network, aliases, ..ServiceConfig::default() },
        addresses: service.nic.addresses(),
        ipv4_names_only: state.network(&service.nic.network).is_some_and(|it| it.ipv4_names_only),
        backends: Vec::new(),
    }
}
