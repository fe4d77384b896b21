//! What the name server for guests may ask, on a socket of its own. It reads bytes that guests send, so it
//! can change nothing here and learns no secret.

use blixard_api::Page;
use blixard_api::attachments::Attachments;
use blixard_api::project::QuotaView;
use blixard_api::service::ServiceView;
use blixard_api::vm::{VmSpec, VmView};
use blixard_api::watch::Kind;

use super::authz::Grant;
use super::compat::Client;
use super::options::{Freshness, WatchChanges};
use super::services::names_view;
use super::vms::view::view;
use super::{Api, Replied, Reply, Shared, items, quotas, watch};
use crate::byte_stream::ByteStream;

/// The changes of all VMs and services.
pub async fn changes(api: &Shared, after: Option<u64>) -> Replied<ByteStream> {
    let options = WatchChanges { after, kinds: [Kind::Vm, Kind::Service].into() };
    watch::follow(api, Grant::NAMES, Client::Current, options).await
}

/// The projects.
pub async fn projects(api: &Api, freshness: Freshness) -> Replied<Page<QuotaView>> {
    quotas::list(api, &Grant::NAMES, freshness).await
}

/// A page of the VMs of a project.
pub fn vms(api: &Api, project: &str, limit: usize, after: Option<&str>) -> Reply<Page<VmView>> {
    let host = api.local.host();
    let state = api.consensus.replica().state();
    let views = state.vms_of(project, after).map(|vm| without_secrets(view(api, &state, &host, vm)));
    let page = items::page(views, limit, state.revision(), |vm: &VmView| &vm.name);
    Reply::at(page.revision, page)
}

/// A page of the services of a project.
pub fn services(api: &Api, project: &str, limit: usize, after: Option<&str>) -> Reply<Page<ServiceView>> {
    let state = api.consensus.replica().state();
    let views = state.services_of_project(project, after).map(|service| names_view(&state, service));
    let page = items::page(views, limit, state.revision(), |service: &ServiceView| &service.name);
    Reply::at(page.revision, page)
}

/// The view without what users give their workloads.
pub fn without_secrets(view: VmView) -> VmView {
    // A new field must not get here: it may be secret, and a name server of 0.1.0 would refuse it.
    let spec = VmSpec { network: view.spec.network, ..VmSpec::of_image(&view.spec.image) };
    // Links need feature level 18, at which no such server runs.
    let Attachments { aliases, hostname, dns, links, .. } = view.attachments;
    let attachments = Attachments { aliases, hostname, dns, links, ..Attachments::default() };
    let health = view.health.map(|health| blixard_api::health::Health { output: String::new(), ..health });
    VmView {
        spec,
        attachments,
        secrets: Vec::new(),
        kernel_parameters: Vec::new(),
        health,
        running: None,
        reason: None,
        ..view
    }
}
