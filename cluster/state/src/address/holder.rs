//! Which host may have an address.
//!
//! An address has at most one holder. That record outlives the release of the address, its pool and the node.
//! It is first *withdrawn*, after which the node no longer renews the address. It is removed only when the
//! host cannot have the address any more: the node says so, or its lease has ended. Only then can the address
//! be granted again.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use blixard_api::ProjectStr;
use blixard_netd_api::routing::PoolAddress;
use serde::{Deserialize, Serialize};

use super::steps::is_leaving;
use super::{Delay, Target};
use crate::changes::Item;
use crate::table::{Record, owns, private_index};
use crate::{NicRecord, NodeId, NodeStatus, State};

owns!(HolderRecord);

private_index! {
    /// The holders of addresses by node.
    Held(BTreeSet<(NodeId, IpAddr)>);
}

/// The node whose host may have an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderRecord {
    pub(super) address: IpAddr,
    pub(super) node: NodeId,
    /// The revision of the grant.
    pub(super) granted: u64,
    /// The revision from which the host must give the address up.
    pub(super) withdrawn: Option<u64>,
    /// The revision from which the host may have the address without a lifetime, because it had no lease.
    pub(super) endless: Option<u64>,
    /// What the node has reported: that the address works, or why not.
    pub(super) report: Option<Result<(), String>>,
}

impl Record for HolderRecord {
    type Key = IpAddr;

    fn key(&self) -> IpAddr {
        self.address
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.held.0.insert((self.node, self.address));
    }
}

/// A change of a holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HolderChange {
    /// The node reports that the address works, or why not.
    Report(Result<(), String>),
    /// The node reports that the address has got a lifetime since this revision.
    Expires(u64),
    /// The leader wants the address elsewhere.
    Withdraw,
    /// The node reports that its host no longer has the withdrawn address.
    GaveUp,
    /// The leader has waited this long for the lease of a node that is down or removed.
    Lost(Delay),
}

impl State {
    pub(super) fn holders_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<HolderRecord>> {
        let held = self.held.range((node, IpAddr::V4(Ipv4Addr::UNSPECIFIED))..);
        held.take_while(move |(on, _)| *on == node).filter_map(|(_, address)| self.holders.get(address))
    }

    /// Whether the host of this node may have a pool address.
    pub fn holds_addresses(&self, node: NodeId) -> bool {
        self.holders_on(node).next().is_some()
    }

    /// Whether any host may have this address.
    pub fn has_holder(&self, address: IpAddr) -> bool {
        self.holders.contains_key(&address)
    }

    /// The nic to which an address leads, and the node if it is that of a VM. A VM's first nic that is not
    /// internal has its default route.
    pub(super) fn address_end(
        &self,
        project: &ProjectStr,
        target: &Target,
    ) -> Option<(&NicRecord, Option<NodeId>)> {
        let is_open = |nic: &&NicRecord| self.network(&nic.network).is_some_and(|network| network.nat);
        match target {
            Target::Vm(name) => {
                let vm = self.vm_named(project, name)?;
                Some((vm.nics().find(is_open)?, Some(vm.node)))
            }
            Target::Service(name) => Some((Some(&self.service(project, name)?.nic).filter(is_open)?, None)),
        }
    }

    /// The addresses that a host must have, each with the network into which it leads.
    pub(crate) fn pool_addresses_on(&self, node: NodeId) -> impl Iterator<Item = (PoolAddress, &String)> {
        self.holders_on(node).filter(|holder| holder.withdrawn.is_none()).filter_map(move |holder| {
            let record = self.addresses.get(&holder.address)?;
            let (nic, home) = self.address_end(&record.project, &record.target)?;
            let target = if record.address.is_ipv4() { nic.v4.into() } else { nic.v6.into() };
            let entry = PoolAddress { address: record.address, target };
            home.is_none_or(|home| home == node).then_some((entry, &nic.network))
        })
    }

    pub(super) fn grant_address(&mut self, address: IpAddr, node: NodeId) {
        if self.has_holder(address) || self.node(node).is_none() {
            return;
        }
        let Some(record) = self.addresses.edit(address) else { return };
        // All nodes have failed, and the next round begins.
        if record.failed_on.contains(&node) {
            record.failed_on.clear();
        }
        let (granted, endless) = (self.revision, (!self.has_leases()).then_some(self.revision));
        self.holders
            .put(HolderRecord { address, node, granted, withdrawn: None, endless, report: None })
            .index(self);
    }

    pub(super) fn withdraw_address(&mut self, address: IpAddr) {
        if let Some(holder) = self.holders.edit_if(&address, |holder| holder.withdrawn.is_none()) {
            holder.withdrawn = Some(self.revision);
        }
    }

    /// After a restore, any address may have moved to another host.
    pub(crate) fn withdraw_all_addresses(&mut self, revision: u64) {
        self.holders.edit_where(|_| true).for_each(|holder| holder.withdrawn = Some(revision));
    }

    /// The last node of a cluster gets no leases, so its addresses lose their lifetime.
    pub(crate) fn note_end_of_leases(&mut self) {
        let Some(last) = self.nodes.keys().next().copied().filter(|_| !self.has_leases()) else { return };
        for holder in self.holders.edit_where(|holder| holder.node == last) {
            holder.endless = Some(self.revision);
        }
    }

    pub(super) fn change_holder(
        &mut self,
        address: IpAddr,
        granted: u64,
        change: &HolderChange,
        now_ms: u64,
    ) {
        let Some(known) = self.holders.get(&address).filter(|it| it.granted == granted) else { return };
        let holder = HolderRecord::clone(known);
        match change {
            HolderChange::Withdraw => self.withdraw_address(address),
            HolderChange::Report(report) if holder.withdrawn.is_none() => {
                // A node that is about to go away must not pass the address to those that have just failed.
                let leaves = self.node(holder.node).is_some_and(|node| is_leaving(node, now_ms));
                match self.addresses.edit(address) {
                    Some(record) if report.is_ok() => {
                        record.failed_on.retain(|node| *node != holder.node && leaves)
                    }
                    Some(record) => record.failed_on.extend([holder.node]),
                    None => {}
                }
                self.holders.put(HolderRecord { report: Some(report.clone()), ..holder });
            }
            HolderChange::Expires(since) if holder.endless == Some(*since) && self.has_leases() => {
                self.holders.put(HolderRecord { endless: None, ..holder });
            }
            HolderChange::Lost(delay) if self.delay_of_loss(&holder) != Some(*delay) => {}
            HolderChange::GaveUp | HolderChange::Lost(_) if holder.withdrawn.is_some() => {
                self.holders.remove(&address);
                self.held.0.remove(&(holder.node, address));
            }
            _ => {}
        }
    }

    /// After which time a silent host cannot have a withdrawn address any more. `None`: it may keep it.
    pub(super) fn delay_of_loss(&self, holder: &HolderRecord) -> Option<Delay> {
        match self.node(holder.node).map(|node| &node.offer) {
            Some(offer) if offer.status != NodeStatus::Down => None,
            Some(offer) if !offer.vouched => holder.endless.is_none().then_some(Delay::None),
            // An operator does not wait for the lease.
            _ => Some(Delay::Lease),
        }
    }
}
