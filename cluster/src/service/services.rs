//! The services of projects, which lead connections to one of several VMs.

use blixard_api::attachments::Attachments;
use blixard_api::nic::NO_NETWORK;
use blixard_api::port_scope::PortScope;
use blixard_api::service::{Backend, CreateService, DRAIN_MS_MAX, ServiceConfig, ServiceView, UpdateService};
use blixard_api::vm::VmSpec;
use blixard_api::{Detail, Page, endpoint, labels};
use blixard_policy::Action;
use http::StatusCode;

use super::authz::Grant;
use super::error::detail;
use super::options::{Freshness, Labelled, Listing};
use super::vms::{validate, vm_network};
use super::{Call, Context, Failure, Input, Operation, Replied, conditions, items};
use crate::state::address::Target;
use crate::state::service::{ServiceChange, ServiceRecord, ServiceRefusal};
use crate::state::{Answer, Command, Key, Resource, State, labels_match};

/// Most labels of a selector.
const SELECTOR_MAX: usize = 16;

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

impl items::Item for ServiceView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::ServiceRead, &self.project, &self.name, &self.spec.labels)
    }
}

impl Operation for endpoint::ListServices {
    type Options = Labelled;

    async fn run(cx: &Call<Self>, Labelled(listing): Labelled, (): ()) -> Replied<Page<ServiceView>> {
        let next = |listing: &Listing| page(&cx.api.consensus.replica().state(), &cx.project, listing);
        items::list(cx, listing, Resource::Services, next).await
    }
}

fn page(state: &State, project: &str, listing: &Listing) -> Page<ServiceView> {
    let services = state.services_of_project(project, listing.after.as_deref());
    let views =
        services.filter(|it| labels_match(&it.spec.labels, &listing.labels)).map(|it| view(state, it));
    items::page(views, listing.limit, state.revision(), |service| &service.name)
}

impl Operation for endpoint::GetService {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<ServiceView> {
        items::read(cx, freshness, find).await
    }
}

fn find(state: &State, project: &str, name: &str) -> items::Found<ServiceView> {
    let service = state.service(project, name).ok_or_else(|| ServiceRefusal::Unknown(name.to_owned()))?;
    Ok((view(state, service), conditions::tag(state, &resource(project, name))))
}

impl Operation for endpoint::CreateService {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateService>) -> Replied<ServiceView> {
        let mut parsed = body.parse()?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return answer(cx, StatusCode::CREATED, revision, kept);
        }
        cx.api.catch_up().await?;
        if let Some(CreateService { name, spec }) = &mut parsed.value {
            validate::names(&cx.project, Some(name.as_str()), &mut parsed.details);
            parsed.details.extend(check(cx, spec, "spec."));
        }
        let CreateService { name, spec } = parsed.complete()?;
        permit_names(cx, &name, &spec)?;
        prepare(cx, &name, &spec, &ServiceConfig::default(), "spec.").await?;
        let command = ServiceChange::Create(spec).of(&cx.project, &name);
        propose(cx, StatusCode::CREATED, key, cx.guarded(Resource::Services(cx.project.clone()), command)?)
            .await
    }
}

impl Operation for endpoint::UpdateService {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<UpdateService>) -> Replied<ServiceView> {
        let mut parsed = body.parse()?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return answer(cx, StatusCode::OK, revision, kept);
        }
        cx.api.catch_up().await?;
        let before = find(&cx.api.consensus.replica().state(), &cx.project, &cx.name)?.0.spec;
        let mut spec = parsed.value.clone().unwrap_or_default().applied_to(&before);
        parsed.details.extend(check(cx, &mut spec, ""));
        let mut update = parsed.complete()?;
        if (&spec.aliases, &spec.network) != (&before.aliases, &before.network) {
            permit_names(cx, &cx.name, &spec)?;
        }
        prepare(cx, &cx.name, &spec, &before, "").await?;
        update.network = update.network.and(Some(spec.network));
        update.ports = update.ports.and(Some(spec.ports));
        let command = ServiceChange::Update(update).of(&cx.project, &cx.name);
        propose(cx, StatusCode::OK, key, cx.guarded(resource(&cx.project, &cx.name), command)?).await
    }
}

impl Operation for endpoint::DeleteService {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<ServiceView> {
        let command = ServiceChange::Delete.of(&cx.project, &cx.name);
        propose(cx, StatusCode::OK, cx.key(&[])?, cx.guarded(resource(&cx.project, &cx.name), command)?).await
    }
}

fn resource(project: &str, name: &str) -> Resource {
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

/// Checks that the caller may publish the ports, and creates the default network if it is missing.
async fn prepare(
    cx: &Context,
    name: &str,
    spec: &ServiceConfig,
    before: &ServiceConfig,
    prefix: &str,
) -> Result<(), Failure> {
    let new: Vec<_> = spec.ports.iter().filter(|port| !before.ports.contains(port)).cloned().collect();
    let has_other_vms = (&spec.selector, &spec.network) != (&before.selector, &before.network);
    let target = Target::Service(name.to_owned());
    let has_address =
        cx.api.consensus.replica().state().addresses_in(&cx.project).any(|it| it.target == target);
    if !new.is_empty() || (has_other_vms && (has_address || !spec.ports.is_empty())) {
        let vms = {
            let state = cx.api.consensus.replica().state();
            if let Err(mut failure) =
                vm_network::refuse_administration(&cx.caller, &state, &spec.ports, &before.ports)
            {
                rename(&mut failure.body.details, prefix);
                return Err(failure);
            }
            state.selected_by(&cx.project, &state.network_name(&cx.project, &spec.network), &spec.selector)
        };
        // Otherwise a service would expose VMs whose own ports the caller cannot change.
        for vm in vms {
            cx.caller.need_for(Action::VmUpdate, &vm.name, &vm.spec.labels)?;
            tokio::task::coop::consume_budget().await;
        }
        vm_network::refuse_listening(&cx.api, &new).await?;
    }
    let (vm, attachments) = as_vm(spec);
    cx.api.ensure_network(&cx.project, &vm, &attachments).await
}

async fn propose(
    cx: &Context,
    status: StatusCode,
    key: Option<Key>,
    command: Command,
) -> Replied<ServiceView> {
    let (revision, outcome) = cx.api.propose_raw(key, command).await?;
    // A script connects to a new port at once. A removal does not wait, because a VM may be about to get it.
    if let Ok(Answer::Service(service)) = &outcome
        && !service.spec.ports.is_empty()
        && cx.api.consensus.replica().state().service(&service.project, &service.name).is_some()
    {
        cx.api.until_routed(revision).await;
    }
    answer(cx, status, revision, outcome.map_err(|refusal| vm_network::shown_to(&cx.caller, refusal))?)
}

fn answer(cx: &Context, status: StatusCode, revision: u64, done: Answer) -> Replied<ServiceView> {
    let Answer::Service(service) = done else {
        return Err(Failure::internal("the state returned something other than a service"));
    };
    let (state, resource) = (cx.api.consensus.replica().state(), resource(&service.project, &service.name));
    Ok(conditions::change_answer(&state, &resource, status, revision, view(&state, &service)))
}

/// What the audit log records of a change: the settings that decide who reaches which VMs.
pub(super) fn summary(change: &ServiceChange) -> String {
    let UpdateService { selector, network, ports, .. } = match change.clone() {
        ServiceChange::Create(spec) => spec.into(),
        ServiceChange::Update(update) => update,
        ServiceChange::Delete => UpdateService::default(),
    };
    let ports = ports.into_iter().flatten().map(|port| format!("port {port}"));
    let selector = selector.into_iter().flatten().map(|(key, value)| format!("selector {key}={value}"));
    ports.chain(network.map(|name| format!("network {name}"))).chain(selector).collect::<Vec<_>>().join(", ")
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

pub(super) fn view(state: &State, service: &ServiceRecord) -> ServiceView {
    let backends = state.members_of(service).map(|vm| Backend {
        vm: vm.name.clone(),
        node: state.node(vm.node).filter(|_| vm.has_node()).map(|node| node.name.clone()),
        state: state.backend_state(vm),
    });
    let mut backends: Vec<Backend> = backends.collect();
    backends.sort_by(|one, other| one.vm.cmp(&other.vm));
    ServiceView { spec: ServiceConfig::clone(&service.spec), backends, ..names_view(state, service) }
}
