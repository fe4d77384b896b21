//! The steps of the host that a VM leaves.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use blixard_netd_api::Connection;

use super::Stage;
use super::entry::Entry;
use super::kernel::Kernel;
use super::paths::{Host, Path};
use super::record::{self, Record};
use crate::Node;
use crate::error::ChangeError;

/// Entries, each with the address of its VM.
type Found = Vec<(IpAddr, Entry)>;

impl Node {
    /// Lists the connections of a VM. After it has left, these are the ones that it had then.
    ///
    /// # Errors
    /// [`ChangeError::NoRouting`], or the error of the kernel or of nft.
    pub fn export_connections(&self, addresses: &[IpAddr]) -> Result<Vec<Connection>, ChangeError> {
        let addresses: BTreeSet<IpAddr> = addresses.iter().copied().collect();
        let (mut here, mut gone) = (BTreeSet::new(), BTreeSet::new());
        for address in addresses.iter().filter(|address| !self.moves.borrow().has_left(**address)) {
            // A netd that was restarted after the first copy has missed the departure.
            if self.is_remote(*address)? { &mut gone } else { &mut here }.insert(*address);
        }
        self.leave(&gone)?;
        let transit = self.transit.borrow();
        let Some(host) = self.host(&transit, &addresses)? else { return Ok(Vec::new()) };
        let mut live = BTreeMap::new();
        if !here.is_empty() {
            live = self.records(&host, &here, &find(&here)?)?;
            let leaving = here.iter().map(|address| (*address, Stage::Leaving(Instant::now())));
            self.moves.borrow_mut().stages.extend(leaving);
            self.write_moves()?;
        }
        let moves = self.moves.borrow();
        let kept = addresses.iter().filter_map(|address| match moves.stages.get(address)? {
            Stage::Left(_, records) => Some(records),
            _ => None,
        });
        let records: Vec<&Record> = kept.chain(live.values()).flatten().collect();
        let (count, texts) = (records.len(), record::texts(records));
        if texts.len() < count {
            tracing::warn!(?addresses, count, copied = texts.len(), "a VM has too many connections to move");
        }
        Ok(texts)
    }

    /// Notes the connections of a VM that has left, and keeps the entries that this host still needs.
    pub(super) fn leave(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), ChangeError> {
        if addresses.is_empty() {
            return Ok(());
        }
        let transit = self.transit.borrow();
        let Some(host) = self.host(&transit, addresses)? else { return Ok(()) };
        let found = find(addresses)?;
        let mut records = self.records(&host, addresses, &found)?;
        for address in addresses {
            let left = Stage::Left(Instant::now(), records.remove(address).unwrap_or_default());
            self.moves.borrow_mut().stages.insert(*address, left);
        }
        let released = self.release(&host, &found);
        self.write_moves()?;
        released.map_err(ChangeError::Connections)
    }

    /// Removes what was imported for a VM that will not arrive.
    pub(super) fn abandon(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), ChangeError> {
        if addresses.is_empty() {
            return Ok(());
        }
        for address in addresses {
            let mut moves = self.moves.borrow_mut();
            moves.stages.remove(address);
            moves.postponed.remove(address);
        }
        self.write_moves()?;
        let transit = self.transit.borrow();
        let Some(host) = self.host(&transit, addresses)? else { return Ok(()) };
        self.release(&host, &find(addresses)?).map_err(ChangeError::Connections)
    }

    /// The records of each address. A nic's admitted addresses are among those of its first one.
    fn records(
        &self,
        host: &Host,
        addresses: &BTreeSet<IpAddr>,
        found: &Found,
    ) -> Result<BTreeMap<IpAddr, Vec<Record>>, ChangeError> {
        let mut records: BTreeMap<IpAddr, Vec<Record>> = BTreeMap::new();
        for (id, nic) in self.nics.borrow().iter() {
            let Some(vm) = nic.addresses.first().filter(|vm| addresses.contains(vm)) else { continue };
            let admitted = self.admitted(id)?.into_iter();
            let admitted = admitted.map(|(address, learned)| Record::Admitted(id.clone(), address, learned));
            records.entry(*vm).or_default().extend(admitted);
        }
        for (vm, entry) in found {
            records.entry(*vm).or_default().push(host.export(*entry, *vm));
        }
        Ok(records)
    }

    /// Turns the entries of a VM on this host into those of a remote one. An entry that sees no more packets
    /// is deleted, because it would be out of date when the VM returns.
    fn release(&self, host: &Host, found: &Found) -> io::Result<()> {
        self.moves.borrow_mut().clean_at = None;
        let (mut kernel, marks) = (Kernel::connect()?, host.marks);
        let mut result = Ok(());
        for (vm, entry) in found {
            let [caller, callee] = entry.ends();
            let step = match host.path(*entry, *vm) {
                // The kernel would delete an entry that was masqueraded on its way to the TAP.
                Path::Here(_) if entry.has_source_nat() && callee == *vm => {
                    let mark = entry.mark & !marks.mask() | marks.kept();
                    kernel.replace(&Entry { mark, ..*entry }).map(drop)
                }
                Path::Here(_) => kernel.mark(entry, marks.kept(), marks.mask()),
                // The VM's new host translates the address of the service, and the VM's port.
                Path::Routed(_) if host.stays(callee) && entry.has_nat() => {
                    kernel.replace(&entry.at_callee()).map(drop)
                }
                Path::Routed(_) if host.stays(caller) || host.stays(callee) => Ok(()),
                Path::Routed(_) | Path::Through(_) => kernel.delete(entry),
            };
            result = result.and(step);
        }
        result
    }
}

fn find(addresses: &BTreeSet<IpAddr>) -> Result<Found, ChangeError> {
    let is_wanted = |entry: &Entry| {
        let to = entry.sent.to.ip();
        let is_single = !to.is_multicast() && to != Ipv4Addr::BROADCAST;
        is_single && Host::vm_in(entry, addresses).is_some()
    };
    let entries = Kernel::connect().and_then(|mut kernel| kernel.list(&[], is_wanted));
    let entries = entries.map_err(ChangeError::Connections)?.into_iter();
    Ok(entries.filter_map(|entry| Some((Host::vm_in(&entry, addresses)?, entry))).collect())
}
