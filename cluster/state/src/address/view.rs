//! Finds pools and addresses, and shows them as users see them.

use std::net::IpAddr;
use std::sync::Arc;

use blixard_api::ProjectStr;
use blixard_api::address::{AddressPoolView, AddressState, AddressView};

use super::{AddressPoolRecord, AddressRecord, AddressRefusal, Target};
use crate::{NodeStatus, State, list_version};

impl State {
    /// The pools in order of name.
    pub fn address_pools(&self) -> impl Iterator<Item = &Arc<AddressPoolRecord>> {
        self.address_pools.values()
    }

    /// The addresses of a project in their order.
    pub fn addresses_in<'a>(
        &'a self,
        project: &'a ProjectStr,
    ) -> impl Iterator<Item = &'a Arc<AddressRecord>> {
        self.addresses.values().filter(move |record| record.project == project)
    }

    /// An address of a project.
    ///
    /// # Errors
    /// [`AddressRefusal::NoAddress`].
    pub fn address_in(
        &self,
        project: &ProjectStr,
        address: IpAddr,
    ) -> Result<&Arc<AddressRecord>, AddressRefusal> {
        self.addresses
            .get(&address)
            .filter(|it| it.project == project)
            .ok_or(AddressRefusal::NoAddress(address))
    }

    /// The version of the addresses of a project.
    pub(crate) fn addresses_version(&self, project: &ProjectStr) -> u64 {
        list_version::hash(self.addresses_in(project).map(|it| (it.address.to_string(), it.revision)))
    }

    /// The view of a pool.
    pub fn address_pool_view(&self, pool: &AddressPoolRecord) -> AddressPoolView {
        let given = pool.ranges.iter().map(|range| range.ends());
        let used: u64 = given.flat_map(|[first, last]| self.addresses.range(first..=last)).map(|_| 1).sum();
        let size = pool.ranges.iter().map(|range| range.size()).fold(0, u128::saturating_add);
        AddressPoolView {
            name: pool.name.clone(),
            ranges: pool.ranges.iter().map(ToString::to_string).collect(),
            projects: pool.projects.iter().cloned().collect(),
            used,
            free: u32::try_from(size.saturating_sub(used.into())).unwrap_or(u32::MAX).into(),
        }
    }

    /// The view of an address.
    pub fn address_view(&self, record: &AddressRecord) -> AddressView {
        let (vm, service) = match &record.target {
            Target::Vm(name) => (Some(name.clone()), None),
            Target::Service(name) => (None, Some(name.clone())),
        };
        let node = self.holders.get(&record.address).and_then(|holder| self.node(holder.node));
        let (state, reason) = self.address_state(record);
        AddressView {
            address: record.address.to_string(),
            pool: record.pool.clone(),
            project: record.project.clone(),
            vm,
            service,
            node: node.map(|node| node.name.clone()),
            state,
            reason,
        }
    }

    fn address_state(&self, record: &AddressRecord) -> (AddressState, Option<String>) {
        let waits = |reason: &str| (AddressState::Pending, Some(reason.to_owned()));
        let Some((_, home)) = self.address_end(&record.project, &record.target) else {
            let reason = format!("{} is gone, or in no network that reaches the outside", record.target);
            return (AddressState::Reserved, Some(reason));
        };
        let Some(holder) = self.holders.get(&record.address) else {
            let lacks_gate = home.is_none() && self.gates().is_empty();
            return waits(if lacks_gate {
                "no edge node is in the mesh: blixard cluster mesh"
            } else {
                "it has no host yet"
            });
        };
        let is_up = self.node(holder.node).is_some_and(|node| node.offer.status == NodeStatus::Up);
        let can_move =
            || home.is_none() && self.gates().iter().any(|node| !record.failed_on.contains(&node.id));
        match &holder.report {
            _ if !is_up => {
                waits("its node does not answer; if the host is off: blixard node down --force NODE")
            }
            _ if holder.withdrawn.is_some() || home.is_some_and(|home| home != holder.node) => {
                waits("its former host must give it up first")
            }
            None => waits("its host has not confirmed it yet"),
            Some(Ok(())) => (AddressState::Active, None),
            Some(Err(problem)) if can_move() => waits(problem),
            Some(Err(problem)) => (AddressState::Failed, Some(problem.clone())),
        }
    }
}
