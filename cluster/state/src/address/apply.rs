//! Applies the commands of administrators and users about pools and addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use blixard_api::ProjectStr;
use blixard_netd_api::Subnet;

use super::{AddressCommand, AddressPoolRecord, AddressRange, AddressRecord, AddressRefusal, Claim, Target};
use crate::network::show;
use crate::table::Record;
use crate::{Answer, Outcome, State};

/// Maximum number of pools.
const POOLS_MAX: usize = 256;
/// Maximum number of addresses that all projects have together.
const ADDRESSES_MAX: usize = 10_000;

impl AddressPoolRecord {
    pub(crate) fn admits(&self, project: &ProjectStr) -> bool {
        self.projects.is_empty() || self.projects.contains(project)
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    pub(crate) fn overlaps(&self, range: AddressRange) -> bool {
        self.ranges.iter().any(|own| own.overlaps(range))
    }

    /// Whether an address that was given from this pool can stay with its project.
    pub(crate) fn keeps(&self, given: &AddressRecord) -> bool {
        self.contains(given.address) && self.admits(&given.project)
    }
}

impl State {
    pub(crate) fn run_address(&mut self, command: &AddressCommand, now_ms: u64) -> Outcome {
        Ok(match command {
            AddressCommand::PutPool(pool) => Answer::AddressPool(self.put_pool(pool)?),
            AddressCommand::DeletePool(name) => {
                self.check_given(name, |_| false)?;
                Answer::AddressPool(
                    self.address_pools.remove(name).ok_or_else(|| AddressRefusal::NoPool(name.clone()))?,
                )
            }
            AddressCommand::Add(claim) => Answer::Address(self.add_address(claim)?),
            AddressCommand::Release(project, address) => {
                let record = Arc::clone(self.address_in(project, *address)?);
                self.release_address(*address);
                Answer::Address(record)
            }
            AddressCommand::Grant(address, node) => {
                self.grant_address(*address, *node);
                Answer::Done
            }
            AddressCommand::Holder(address, granted, change) => {
                self.change_holder(*address, *granted, change, now_ms);
                Answer::Done
            }
        })
    }

    pub(crate) fn put_pool(
        &mut self,
        pool: &AddressPoolRecord,
    ) -> Result<Arc<AddressPoolRecord>, AddressRefusal> {
        if !self.has_room_for_pool(&pool.name) {
            return Err(AddressRefusal::TooMany(format!("{POOLS_MAX} address pools")));
        }
        for (at, &range) in pool.ranges.iter().enumerate() {
            let own = pool.ranges.iter().take(at).find(|own| own.overlaps(range)).map(ToString::to_string);
            if let Some(other) =
                own.or_else(|| self.other_pool(range, &pool.name)).or_else(|| self.other_use(range))
            {
                return Err(AddressRefusal::Overlap(range, other));
            }
        }
        self.check_given(&pool.name, |given| pool.keeps(given))?;
        for given in self.addresses.values().filter(|it| it.pool == pool.name).cloned().collect::<Vec<_>>() {
            self.touch_memos_of(&given.project, &given.target);
        }
        Ok(self.address_pools.put(pool.clone()))
    }

    pub(crate) fn has_room_for_pool(&self, name: &str) -> bool {
        self.address_pools.len() < POOLS_MAX || self.address_pools.contains_key(name)
    }

    /// Checks that no pool has an address of a subnet.
    ///
    /// # Errors
    /// [`AddressRefusal::Overlap`].
    pub fn check_outside_pools(&self, subnet: Subnet) -> Result<(), AddressRefusal> {
        let range = AddressRange::of(subnet);
        self.other_pool(range, "").map_or(Ok(()), |pool| Err(AddressRefusal::Overlap(range, pool)))
    }

    /// Names a pool other than `own` that has an address of this range.
    pub(crate) fn other_pool(&self, range: AddressRange, own: &str) -> Option<String> {
        let mut others = self.address_pools().filter(|pool| pool.name != own);
        let other = others.find(|pool| pool.overlaps(range))?;
        Some(format!("the address pool {:?}", other.name))
    }

    /// Names the network, the mesh or the node that has an address of this range.
    pub(crate) fn other_use(&self, range: AddressRange) -> Option<String> {
        let meets = |subnet: &Subnet| AddressRange::of(*subnet).overlaps(range);
        let network = self.networks().find_map(|network| {
            Some(format!("{} of the network {:?}", show(network.subnets().find(meets)?), network.name))
        });
        let mesh = || Some(format!("{} of the mesh", show(self.mesh_subnets().find(meets)?)));
        let node = || self.node_addresses().find(|(address, _)| range.contains(*address));
        network
            .or_else(mesh)
            .or_else(|| node().map(|(address, name)| format!("{address} of the node {name}")))
    }

    fn node_addresses(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.nodes().filter_map(|node| Some((node.address?.ip().to_canonical(), node.name.as_str())))
    }

    fn check_given(&self, pool: &str, stays: impl Fn(&AddressRecord) -> bool) -> Result<(), AddressRefusal> {
        let lost = self.addresses.values().find(|given| given.pool == pool && !stays(given));
        lost.map_or(Ok(()), |lost| Err(AddressRefusal::InUse(lost.address, lost.project.clone())))
    }

    fn add_address(&mut self, claim: &Claim) -> Result<Arc<AddressRecord>, AddressRefusal> {
        let Claim { project, target, .. } = claim;
        self.address_end(project, target).ok_or_else(|| AddressRefusal::Internal(target.clone()))?;
        let ipv6 = claim.address.map_or(claim.ipv6, |address| address.is_ipv6());
        if let Some(has) = self.address_to(project, target, ipv6) {
            let is_same = claim.address.is_none_or(|address| address == has.address)
                && claim.pool.as_ref().is_none_or(|pool| *pool == has.pool);
            return if is_same {
                Ok(Arc::clone(has))
            } else {
                Err(AddressRefusal::HasOne(target.clone(), has.address))
            };
        }
        let pools = self.pools_for(claim)?;
        let (address, pool) = match claim.address {
            Some(address) => {
                let pool = pools.iter().find(|pool| pool.contains(address));
                let pool = pool.ok_or(AddressRefusal::Outside(address))?;
                self.check_untaken(address, claim)?;
                (address, pool.name.clone())
            }
            None => self.first_free(pools, ipv6)?,
        };
        if self.addresses.len() >= ADDRESSES_MAX && !self.addresses.contains_key(&address) {
            return Err(AddressRefusal::TooMany(format!("{ADDRESSES_MAX} addresses")));
        }
        Ok(self.give_address(address, pool, project, target))
    }

    pub(crate) fn give_address(
        &mut self,
        address: IpAddr,
        pool: String,
        project: &ProjectStr,
        target: &Target,
    ) -> Arc<AddressRecord> {
        self.release_address(address);
        self.touch_memos_of(project, target);
        let (project, target, revision) = (project.to_owned(), target.clone(), self.revision);
        let given = self.addresses.put(AddressRecord {
            address,
            pool,
            project,
            target,
            revision,
            failed_on: BTreeSet::new(),
        });
        given.index(self);
        given
    }

    pub(crate) fn release_address(&mut self, address: IpAddr) {
        if let Some(given) = self.addresses.remove(&address) {
            self.address_targets.0.remove(&given.index_key());
            self.touch_memos_of(&given.project, &given.target);
        }
        self.withdraw_address(address);
    }

    pub(crate) fn address_to(
        &self,
        project: &ProjectStr,
        target: &Target,
        ipv6: bool,
    ) -> Option<&Arc<AddressRecord>> {
        self.addresses.get(self.address_targets.get(&(project.to_owned(), target.clone(), ipv6))?)
    }

    /// The possible pools. Those that name the project come first.
    fn pools_for(&self, claim: &Claim) -> Result<Vec<&Arc<AddressPoolRecord>>, AddressRefusal> {
        let named =
            self.address_pools().filter(|pool| claim.pool.as_ref().is_none_or(|name| *name == pool.name));
        let mut pools: Vec<_> = named.filter(|pool| pool.admits(&claim.project)).collect();
        pools.sort_by_key(|pool| pool.projects.is_empty());
        match &claim.pool {
            Some(name) if pools.is_empty() => Err(AddressRefusal::NoPool(name.clone())),
            _ => Ok(pools),
        }
    }

    fn check_untaken(&self, address: IpAddr, claim: &Claim) -> Result<(), AddressRefusal> {
        let owner = match self.addresses.get(&address) {
            Some(given) if given.project != claim.project => "another project".to_owned(),
            Some(given) if claim.from.as_ref() != Some(&given.target) => given.target.to_string(),
            _ if self.node_addresses().any(|(of_node, _)| of_node == address) => "a node".to_owned(),
            _ => return Ok(()),
        };
        Err(AddressRefusal::Taken(address, owner))
    }

    fn first_free(
        &self,
        mut pools: Vec<&Arc<AddressPoolRecord>>,
        ipv6: bool,
    ) -> Result<(IpAddr, String), AddressRefusal> {
        pools.retain(|pool| pool.ranges.iter().any(|range| range.is_ipv6() == ipv6));
        if pools.is_empty() {
            return Err(AddressRefusal::NoFamily(if ipv6 { 6 } else { 4 }));
        }
        // A node may have joined with an address of a pool.
        let of_nodes: BTreeSet<IpAddr> = self.node_addresses().map(|(address, _)| address).collect();
        for pool in &pools {
            let ranges = pool.ranges.iter().filter(|range| range.is_ipv6() == ipv6);
            let mut all = ranges.flat_map(|range| range.addresses());
            if let Some(free) = all.find(|it| !self.addresses.contains_key(it) && !of_nodes.contains(it)) {
                return Ok((free, pool.name.clone()));
            }
        }
        let names: Vec<&str> = pools.iter().map(|pool| pool.name.as_str()).collect();
        Err(AddressRefusal::Exhausted(names.join(" or ")))
    }

    /// Lets a renamed VM keep its addresses, unless others are reserved for its new name.
    pub(crate) fn rename_addresses(&mut self, project: &ProjectStr, old: &str, new: &str) {
        let (old, new) = (Target::Vm(old.to_owned()), Target::Vm(new.to_owned()));
        for ipv6 in [false, true] {
            if self.address_to(project, &new, ipv6).is_none()
                && let Some(address) = self.address_to(project, &old, ipv6).map(|record| record.address)
                && let Some(record) = self.addresses.edit(address)
            {
                self.address_targets.0.remove(&record.index_key());
                (record.target, record.revision) = (new.clone(), self.revision);
                self.address_targets.0.insert(record.index_key(), address);
            }
        }
    }

    /// Moves the addresses of other pools that a pool can keep into it.
    pub(crate) fn pass_addresses_to(&mut self, pool: &AddressPoolRecord) {
        for given in self.addresses.edit_where(|given| given.pool != pool.name && pool.keeps(given)) {
            given.pool.clone_from(&pool.name);
        }
    }

    /// Takes the ranges of `pool` out of a rival, and removes the rival if it has no others.
    pub(crate) fn shrink_pool(&mut self, rival: &AddressPoolRecord, pool: &AddressPoolRecord) {
        let mut rest = rival.clone();
        for gone in &pool.ranges {
            rest.ranges = rest.ranges.iter().flat_map(|range| range.without(*gone)).flatten().collect();
        }
        if rest.ranges.is_empty() {
            self.address_pools.remove(&rest.name);
        } else {
            self.address_pools.put(rest);
        }
    }
}
