//! The addresses that VMs and services get from pools.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_api::address::{AddressView, NewAddress};
use blixard_api::{Page, ProjectStr, endpoint};
use blixard_policy::Action;

use super::authz::Grant;
use super::options::Listing;
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, exposure, items, lookup};
use crate::hooks::notice::Publication;
use crate::state::address::{AddressCommand, AddressRefusal, Claim, Target};
use crate::state::service::ServiceRefusal;
use crate::state::{Answer, Command, Resource, State};

impl items::Item for AddressView {
    fn name(&self) -> &str {
        &self.address
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::AddressList, &self.project, "", &Default::default())
    }
}

impl Operation for endpoint::ListAddresses {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<AddressView>> {
        let next = |listing: &Listing| page(&cx.api.consensus.replica().state(), &cx.project, listing);
        let mut reply = items::list(cx, listing, Resource::Addresses, next).await?;
        for view in &mut reply.value.items {
            hide_target(cx, view);
            cx.caller.pace().await;
        }
        Ok(reply)
    }
}

fn page(state: &State, project: &ProjectStr, listing: &Listing) -> Page<AddressView> {
    let after = listing.after.as_deref().and_then(|after| after.parse::<IpAddr>().ok());
    let later = state.addresses_in(project).filter(|record| Some(record.address) > after);
    items::page(later.map(|it| state.address_view(it)), listing.limit, state.revision(), |view| &view.address)
}

impl Operation for endpoint::AddAddress {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<NewAddress>) -> Replied<AddressView> {
        let new = body.value()?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some(kept) = kept {
            return answer(cx, kept);
        }
        cx.api.catch_up().await?;
        let service = new.service.clone().map(|name| Resource::Service(cx.project.clone(), name));
        let (revision, outcome) =
            exposure::propose_checked(cx, key, service.as_slice(), || addition(cx, new.clone())).await?;
        answer(cx, (revision, outcome?))
    }
}

async fn addition(cx: &Context, new: NewAddress) -> Result<Command, Failure> {
    let state = || cx.api.consensus.replica().state();
    let claim = claim(&state(), &cx.project, new)?;
    claim.from.iter().chain([&claim.target]).try_for_each(|target| permit(cx, target))?;
    let publication = match &claim.target {
        Target::Vm(name) => Publication::vm(lookup::vm(&state(), &cx.project, name)?.as_ref()),
        Target::Service(name) => {
            let service = state().service(&cx.project, name).cloned();
            let service = service.ok_or_else(|| ServiceRefusal::Unknown(name.clone()))?;
            exposure::permit_selector(cx, &service.spec)?;
            Publication::service(&cx.project, name, &service.spec, true)
        }
    };
    cx.api.hooks.before_publish(&publication.with_address(&claim)).await?;
    guarded(cx, AddressCommand::Add(claim))
}

fn claim(state: &State, project: &ProjectStr, new: NewAddress) -> Result<Claim, Failure> {
    let NewAddress { vm, service, address, pool, ipv6, reassign } = new;
    let target = match (vm, service) {
        (Some(vm), None) => Target::Vm(lookup::vm(state, project, &vm)?.name.clone()),
        (None, Some(name)) if state.service(project, &name).is_some() => Target::Service(name),
        (None, Some(name)) => {
            return Err(
                Failure::not_found(format!("there is no service {name:?}")).suggest("blixard service ls")
            );
        }
        _ => return Err(Failure::field("vm", "bad_format", "either a VM or a service is needed")),
    };
    let from = match address {
        Some(IpAddr::V4(_)) if ipv6 => {
            return Err(Failure::field("address", "bad_format", "`ipv6` needs one of IPv6"));
        }
        None if reassign => {
            return Err(Failure::field("address", "bad_format", "`reassign` needs an address"));
        }
        Some(address) if reassign => Some(state.address_in(project, address)?.target.clone()),
        _ => None,
    };
    Ok(Claim { project: project.to_owned(), target, address, pool, ipv6, from })
}

impl Operation for endpoint::ReleaseAddress {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<AddressView> {
        let address: IpAddr =
            cx.name.parse().map_err(|_| Failure::field("name", "bad_format", "an IP address is needed"))?;
        cx.api.catch_up().await?;
        let known = cx.api.consensus.replica().state().address_in(&cx.project, address).cloned();
        known.iter().try_for_each(|record| permit(cx, &record.target))?;
        let (key, command) =
            (cx.key(&[])?, guarded(cx, AddressCommand::Release(cx.project.clone(), address))?);
        answer(cx, cx.api.propose(key, command).await?)
    }
}

/// The labels of a target. One that is gone has none.
fn labels(cx: &Context, target: &Target) -> BTreeMap<String, String> {
    let state = cx.api.consensus.replica().state();
    let labels = match target {
        Target::Vm(name) => state.vm_named(&cx.project, name).map(|vm| vm.spec.labels.clone()),
        Target::Service(name) => state.service(&cx.project, name).map(|it| it.spec.labels.clone()),
    };
    labels.unwrap_or_default()
}

/// An address opens all ports of its target, so it needs the same right as a published port.
fn permit(cx: &Context, target: &Target) -> Result<(), Failure> {
    let (action, name) = match target {
        Target::Vm(name) => (Action::VmUpdate, name),
        Target::Service(name) => (Action::ServiceUpdate, name),
    };
    cx.caller.need_for(action, name, &labels(cx, target))
}

/// Removes what an address tells about a VM or a service that the caller may not read.
fn hide_target(cx: &Context, view: &mut AddressView) {
    let (action, name, target) = match (&view.vm, &view.service) {
        (Some(name), _) => (Action::VmRead, name, Target::Vm(name.clone())),
        (None, Some(name)) => (Action::ServiceRead, name, Target::Service(name.clone())),
        (None, None) => return,
    };
    if !cx.caller.reads(action, &cx.project, name, &labels(cx, &target)) {
        (view.vm, view.service, view.node, view.reason) = (None, None, None, None);
    }
}

fn guarded(cx: &Context, command: AddressCommand) -> Result<Command, Failure> {
    cx.guarded(Resource::Addresses(cx.project.clone()), command.into())
}

fn answer(cx: &Context, (revision, done): (u64, Answer)) -> Replied<AddressView> {
    let Answer::Address(record) = done else {
        return Err(Failure::internal("the state returned something other than an address"));
    };
    let mut view = cx.api.consensus.replica().state().address_view(&record);
    hide_target(cx, &mut view);
    Ok(Reply::at(revision, view))
}

impl From<AddressRefusal> for Failure {
    fn from(refusal: AddressRefusal) -> Self {
        const POOLS: &str =
            "blixard address-pool ls lists the pools; an admin adds one with address-pool create";
        let text = refusal.to_string();
        match refusal {
            AddressRefusal::NoPool(_) | AddressRefusal::NoFamily(_) => Self::not_found(text).suggest(POOLS),
            AddressRefusal::Outside(_) => Self::field("address", "out_of_range", text).suggest(POOLS),
            AddressRefusal::NoAddress(_) => Self::not_found(text).suggest("blixard address ls"),
            AddressRefusal::Overlap(..) => {
                Self::conflict(text).suggest("choose addresses that nothing else uses")
            }
            AddressRefusal::InUse(address, project) => Self::conflict(text)
                .suggest(format!("first: blixard --project {project} address release {address}")),
            AddressRefusal::HasOne(_, address) => {
                Self::conflict(text).suggest(format!("first: blixard address release {address}"))
            }
            AddressRefusal::Taken(..) => Self::conflict(text)
                .suggest("leave it out to get a free one; within a project: blixard address move"),
            AddressRefusal::Exhausted(_) => Self::no_capacity(text)
                .suggest("release an address, or let an admin add a range: blixard address-pool update"),
            AddressRefusal::Internal(_) => Self::conflict(text).suggest("use a network that is not internal"),
            AddressRefusal::TooMany(_) => Self::no_capacity(text).suggest("remove those that are not needed"),
        }
    }
}
