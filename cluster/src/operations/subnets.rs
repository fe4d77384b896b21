//! Finds free subnets, and adds them to networks: on request, or when a network is full.

use std::sync::Arc;

use blixard_api::endpoint;
use blixard_api::network::{NetworkView, NewSubnet, full_name};
use blixard_netd_api::Subnet;
use blixard_policy::Action;
use http::StatusCode;

use super::networks::{TRIES_MAX, Wanted, no_network, no_subnet, read_subnet};
use super::{Api, Call, Failure, Input, Operation, Replied};
use crate::state::network::{overlap, show};
use crate::state::{Command, NetworkCommand, NetworkRecord, NetworkRefusal, Proposal, Refusal, Resource};
use crate::subnet;

/// Length of the prefix of the largest subnet that the cluster adds by its own choice.
const PREFIX_MIN: u8 = 16;

impl Operation for endpoint::AddSubnet {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<NewSubnet>) -> Replied<NetworkView> {
        let (api, name) = (&cx.api, full_name(&cx.project, &cx.name));
        let wanted = body.or_default()?.subnet.as_deref().map(read_subnet).transpose();
        let wanted = wanted.map_err(|problem| Failure::field("subnet", "bad_format", problem))?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return api.network_answer(StatusCode::OK, revision, kept);
        }
        api.catch_up().await?;
        let network = api.network_now(&name)?;
        // All projects share the free subnets, so only a full network gets one without this right.
        let if_full = wanted.is_none() && api.consensus.replica().state().is_full(&network);
        if !if_full {
            cx.caller.need(Action::NetworkChooseAddresses)?;
        }
        let used = api.subnets_of_hosts().await;
        let subnet = match wanted {
            None => api.next_subnet(&network, &used)?,
            Some(Wanted::Size(prefix)) => api.free_subnet(&used, prefix).ok_or_else(|| no_subnet(prefix))?,
            Some(Wanted::Subnet(subnet)) => unused(subnet, &used)?,
        };
        let command = Command::Network(NetworkCommand::AddSubnet { name: name.clone(), subnet, if_full });
        let (revision, done) = api.propose(key, cx.guarded(Resource::Network(name), command)?).await?;
        api.network_answer(StatusCode::OK, revision, done)
    }
}

/// A subnet cannot be taken from a network again, so it must not even lie in a wider route of a host.
fn unused(subnet: Subnet, used: &[Subnet]) -> Result<Subnet, Failure> {
    let Some(other) = used.iter().find(|used| overlap(**used, subnet)) else { return Ok(subnet) };
    let text =
        format!("a host has the address or route {}, which overlaps with {}", show(*other), show(subnet));
    Err(Failure::conflict(text).suggest("name another subnet, or none: the cluster chooses a free one"))
}

impl Api {
    fn network_now(&self, name: &str) -> Result<Arc<NetworkRecord>, Failure> {
        self.consensus.replica().state().network(name).cloned().ok_or_else(|| no_network(name))
    }

    /// The IPv4 addresses and routes of the hosts. On a host that does not answer, netd refuses an overlap.
    pub(super) async fn subnets_of_hosts(&self) -> Vec<Subnet> {
        let (others, _) = self.ask_others::<Vec<Subnet>>(None, "/v1/subnets").await;
        subnet::foreign().into_iter().chain(others.into_iter().flatten()).collect()
    }

    /// A subnet that neither the hosts nor the cluster use.
    pub(super) fn free_subnet(&self, of_hosts: &[Subnet], prefix: u8) -> Option<Subnet> {
        let mut used = of_hosts.to_vec();
        let state = self.consensus.replica().state();
        used.extend(state.networks().flat_map(|network| network.subnets_v4()));
        used.extend(state.mesh_subnets());
        used.extend(state.address_pools().flat_map(|pool| &pool.ranges).map(|range| range.hull()));
        drop(state);
        subnet::free(&used, prefix)
    }

    /// A free subnet that doubles a network, or else a smaller one.
    fn next_subnet(&self, network: &NetworkRecord, of_hosts: &[Subnet]) -> Result<Subnet, Failure> {
        let added = u8::try_from(network.more_v4.len()).unwrap_or(u8::MAX);
        let prefix = network.v4.prefix.saturating_sub(added).max(PREFIX_MIN);
        let free = (prefix..=prefix.max(24)).find_map(|prefix| self.free_subnet(of_hosts, prefix));
        free.ok_or_else(|| no_subnet(prefix))
    }

    /// Adds a subnet to a network, unless it has a free address by now.
    ///
    /// # Errors
    /// Why it cannot have one.
    pub(crate) async fn grow_network(&self, name: &str) -> Result<(), Failure> {
        let used = self.subnets_of_hosts().await;
        for _ in 0..TRIES_MAX {
            let network = self.network_now(name)?;
            let subnet = self.next_subnet(&network, &used)?;
            let command =
                Command::Network(NetworkCommand::AddSubnet { name: name.to_owned(), subnet, if_full: true });
            let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key: None, by: None, command };
            match self.consensus.propose(proposal).await?.1 {
                // Another node has chosen the same subnet. This one knows that by now.
                Err(Refusal::Network(NetworkRefusal::Overlap { .. })) => {}
                outcome => return Ok(outcome.map(drop)?),
            }
        }
        Err(Refusal::NetworkFull(name.to_owned()).into())
    }
}
