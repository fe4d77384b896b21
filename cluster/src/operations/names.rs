//! What the name server for guests may ask, on a socket of its own. It reads bytes that guests send, so it
//! cannot change the cluster here and learns no secret.

use std::collections::BTreeSet;

use blixard_api::network::NetworkView;
use blixard_api::outbound::{ADDRESSES_MAX, Admission, Range};
use blixard_api::project::QuotaView;
use blixard_api::service::ServiceView;
use blixard_api::vm::VmView;
use blixard_api::watch::Kind;
use blixard_api::{Page, ProjectStr};

use super::authz::Grant;
use super::options::{Freshness, WatchChanges};
use super::services::names_view;
use super::vms::view::view_for_names;
use super::watch::without_secrets;
use super::{Api, Failure, Replied, Reply, Shared, items, quotas, watch};
use crate::byte_stream::ByteStream;
use crate::errors::chain;

/// The changes of all VMs, services and networks.
pub async fn changes(api: &Shared, after: Option<u64>) -> Replied<ByteStream> {
    let options = WatchChanges { after, kinds: [Kind::Vm, Kind::Service, Kind::Network].into() };
    watch::follow(api, Grant::NAMES, options).await
}

/// The projects, also those that have only networks so far.
pub async fn projects(api: &Api, freshness: Freshness) -> Replied<Page<QuotaView>> {
    api.at_least(freshness).await?;
    let state = api.consensus.replica().state();
    let mut names = BTreeSet::from_iter(state.projects());
    names.extend(state.networks().map(|network| network.project()));
    let items = names.into_iter().map(|name| quotas::view(&state, name)).collect();
    Ok(Reply::at(state.revision(), Page { items, cursor: None, revision: state.revision() }))
}

/// A page of the networks of a project.
pub fn networks(
    api: &Api,
    project: &ProjectStr,
    limit: usize,
    after: Option<&str>,
) -> Reply<Page<NetworkView>> {
    let page = super::networks::page(&api.consensus.replica().state(), project, limit, after);
    Reply::at(page.revision, page)
}

/// A page of the VMs of a project.
pub fn vms(api: &Api, project: &ProjectStr, limit: usize, after: Option<&str>) -> Reply<Page<VmView>> {
    let host = api.local.host();
    let state = api.consensus.replica().state();
    let views =
        state.vms_of(project, after).map(|vm| without_secrets(view_for_names(api, &state, &host, vm)));
    let page = items::page(views, limit, state.revision(), |vm: &VmView| &vm.name);
    Reply::at(page.revision, page)
}

/// A page of the services of a project.
pub fn services(
    api: &Api,
    project: &ProjectStr,
    limit: usize,
    after: Option<&str>,
) -> Reply<Page<ServiceView>> {
    let state = api.consensus.replica().state();
    let views = state.services_of_project(project, after).map(|service| names_view(&state, service));
    let page = items::page(views, limit, state.revision(), |service: &ServiceView| &service.name);
    Reply::at(page.revision, page)
}

/// Lets a VM of this host reach the addresses of a name. netd checks the name against the VM's rules.
pub async fn admit(api: &Api, mut admission: Admission) -> Result<(), Failure> {
    admission.addresses.truncate(ADDRESSES_MAX);
    {
        // The owner of a name chooses its addresses. They must not lead to hosts or to other projects.
        let state = api.consensus.replica().state();
        admission.addresses.retain(|&address| {
            let alone = blixard_netd_api::Subnet { gateway: address, prefix: Range::from(address).prefix };
            let mut hosts = state.nodes().filter_map(|node| node.address);
            !hosts.any(|host| host.ip().to_canonical() == address) && state.check_outside_pools(alone).is_ok()
        });
    }
    api.agent.admit(admission).await.map_err(|error| Failure::conflict(chain(&error)))
}
