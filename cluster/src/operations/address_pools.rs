//! Address pools: ranges of the LAN that an administrator offers to projects.

use std::net::IpAddr;

use blixard_api::address::{AddressPoolSpec, AddressPoolView};
use blixard_api::{Page, ProjectStr, check_name, endpoint};
use blixard_netd_api::Subnet;
use http::StatusCode;

use super::authz::Grant;
use super::error::detail;
use super::options::{Freshness, Listing};
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, conditions, items};
use crate::state::address::{AddressCommand, AddressPoolRecord, AddressRange, AddressRefusal};
use crate::state::network::show;
use crate::state::{Answer, Key, Resource, State};

/// Most ranges of a pool, and most projects that it names.
const ENTRIES_MAX: usize = 256;

impl Operation for endpoint::ListAddressPools {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<AddressPoolView>> {
        cx.api.at_least(listing.freshness).await?;
        let (revision, views) = {
            let state = cx.api.consensus.replica().state();
            let later =
                state.address_pools().filter(|pool| Some(pool.name.as_str()) > listing.after.as_deref());
            (state.revision(), later.map(|pool| state.address_pool_view(pool)).collect::<Vec<_>>())
        };
        let shown = views.into_iter().filter_map(|view| shown_to(&cx.caller, view));
        Ok(Reply::at(revision, items::page(shown, listing.limit, revision, |pool| &pool.name)))
    }
}

impl Operation for endpoint::GetAddressPool {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<AddressPoolView> {
        let reply = items::read(cx, freshness, find).await?;
        let shown = shown_to(&cx.caller, reply.value.clone())
            .ok_or_else(|| AddressRefusal::NoPool(cx.name.clone()))?;
        Ok(reply.map(|_| shown))
    }
}

fn find(state: &State, _: &ProjectStr, name: &str) -> items::Found<AddressPoolView> {
    let pool = state.address_pools().find(|pool| pool.name == name);
    let pool = pool.ok_or_else(|| AddressRefusal::NoPool(name.to_owned()))?;
    Ok((state.address_pool_view(pool), Some(state.version(&Resource::AddressPool(name.to_owned())))))
}

/// Callers see neither the pools nor the names of other projects.
fn shown_to(caller: &Grant, mut pool: AddressPoolView) -> Option<AddressPoolView> {
    let is_common = pool.projects.is_empty();
    pool.projects.retain(|project| caller.sees(project));
    (is_common || !pool.projects.is_empty()).then_some(pool)
}

impl Operation for endpoint::PutAddressPool {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<AddressPoolSpec>) -> Replied<AddressPoolView> {
        let pool = read(&cx.name, body.value()?)?;
        let (key, kept) = cx.recall(body.bytes())?;
        if kept.is_none() {
            let of_hosts = cx.api.subnets_of_hosts().await;
            refuse_of_hosts(&cx.api.consensus.replica().state(), &pool, &of_hosts)?;
        }
        change(cx, key, AddressCommand::PutPool(pool)).await
    }
}

impl Operation for endpoint::DeleteAddressPool {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<AddressPoolView> {
        change(cx, cx.key(&[])?, AddressCommand::DeletePool(cx.name.clone())).await
    }
}

async fn change(cx: &Context, key: Option<Key>, command: AddressCommand) -> Replied<AddressPoolView> {
    let resource = Resource::AddressPool(cx.name.clone());
    let (revision, done) = cx.api.propose(key, cx.guarded(resource.clone(), command.into())?).await?;
    let Answer::AddressPool(pool) = done else {
        return Err(Failure::internal("the state returned something other than an address pool"));
    };
    let state = cx.api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, state.address_pool_view(&pool)))
}

fn read(name: &str, spec: AddressPoolSpec) -> Result<AddressPoolRecord, Failure> {
    let (mut ranges, mut wrong) = (Vec::new(), Vec::new());
    for (field, least, count) in [("ranges", 1, spec.ranges.len()), ("projects", 0, spec.projects.len())] {
        if !(least..=ENTRIES_MAX).contains(&count) {
            return Err(Failure::field(
                field,
                "out_of_range",
                format!("{least} to {ENTRIES_MAX} are allowed"),
            ));
        }
    }
    for (field, name) in spec.projects.iter().map(|name| ("projects", name.as_str())).chain([("name", name)])
    {
        wrong.extend(
            check_name(name, false).err().map(|form| detail(field, "bad_format", format!("{name:?} {form}"))),
        );
    }
    for text in &spec.ranges {
        match text.parse::<AddressRange>() {
            Ok(range) => ranges.push(range),
            Err(form) => wrong.push(detail("ranges", "bad_format", format!("{text:?}: {form}"))),
        }
    }
    if !wrong.is_empty() {
        return Err(Failure::invalid(wrong));
    }
    Ok(AddressPoolRecord { name: name.to_owned(), ranges, projects: spec.projects.into_iter().collect() })
}

/// Refuses the addresses of hosts, and the first and the last address of their IPv4 subnets.
fn refuse_of_hosts(
    state: &State,
    pool: &AddressPoolRecord,
    of_hosts: &[Subnet],
) -> Result<(), AddressRefusal> {
    let with = |address: IpAddr| pool.ranges.iter().find(|range| range.contains(address));
    for subnet in of_hosts {
        let mut ends = AddressRange::of(*subnet).ends().into_iter().filter(|end| !state.has_holder(*end));
        if let Some((range, end)) = ends.find_map(|end| Some((*with(end)?, end))) {
            let what = match subnet.prefix {
                32 => format!("{end}, which a host uses"),
                _ => format!("{end}, the network or broadcast address of {}", show(*subnet)),
            };
            return Err(AddressRefusal::Overlap(range, what));
        }
    }
    Ok(())
}
