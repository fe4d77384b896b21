//! The steps of the host to which a VM moves.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use blixard_netd_api::{Connection, NicId};

use super::Moves;
use super::entry::{Entry, Life};
use super::kernel::Kernel;
use super::paths::{Host, Verdict, join};
use super::record::Record;
use crate::error::ChangeError;
use crate::{Node, sysctl};

impl Node {
    /// Takes over connections that another host has exported.
    ///
    /// # Errors
    /// [`ChangeError::Invalid`] if one is not of this VM; nothing has changed then. After the kernel has
    /// refused one, the others are imported nevertheless.
    pub fn import_connections(
        &self,
        addresses: &[IpAddr],
        connections: &[Connection],
    ) -> Result<(), ChangeError> {
        let addresses: BTreeSet<IpAddr> = addresses.iter().copied().collect();
        let nics = self.nics_with(&addresses)?;
        let (mut admitted, mut flows) = (Vec::new(), Vec::new());
        for (at, Connection(text)) in connections.iter().enumerate() {
            match Record::parse(text).filter(|record| record.belongs_to(&nics, &addresses)) {
                Some(Record::Admitted(nic, address, learned)) => admitted.push((nic, address, learned)),
                Some(Record::Flow(entry, host)) => flows.push((entry, host)),
                None => {
                    return Err(ChangeError::Invalid(format!(
                        "connections: number {at} is malformed, or belongs to another VM"
                    )));
                }
            }
        }
        self.adopt_admitted(admitted)?;
        let transit = self.transit.borrow();
        let Some(host) = self.host(&transit, &addresses)? else { return Ok(()) };
        let mut remote = BTreeSet::new();
        for address in &addresses {
            remote.extend(self.is_remote(*address)?.then_some(*address));
        }
        let mut kernel = Kernel::connect().map_err(ChangeError::Connections)?;
        let (mut moves, mut result) = (self.moves.borrow_mut(), Ok(()));
        let is_first_copy = !remote.is_empty() && moves.copied.is_disjoint(&addresses);
        moves.copied.extend(&addresses);
        // Until the second copy, a closed entry would translate a new connection with the same ports.
        flows.retain(|(entry, _)| !is_first_copy || entry.life() != Life::Closed);
        // `older` are this host's entries for imported connections. They began before the VM's arrival.
        let (mut joined, mut others, mut older) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (entry, through) in
            flows.into_iter().filter(|(it, _)| it.sent.from.is_ipv4() || sysctl::has_ipv6())
        {
            let Some(vm) = Host::vm_in(&entry, &addresses) else { continue };
            let local = host.arriving(&entry, through, vm).and_then(|packets| {
                let replaced = moves.replaced.get(&(entry.protocol, packets)).copied();
                replaced.or_else(|| kernel.find(&entry, packets).map_err(|error| result = Err(error)).ok()?)
            });
            if local.is_some_and(|local| moves.joined.contains(&local.identity())) {
                // A packet has passed the joined entry and then taken the old route. The source has taken
                // it for another connection.
                continue;
            }
            if let Some((local, entry)) = local.and_then(|local| Some((local, join(entry, local, vm)?))) {
                older.insert(local.identity());
                moves.joined.extend(Some(entry.identity()).filter(|it| *it != local.identity()));
                joined.push((vm, entry));
            } else if through == Some(host.index) && entry.sent.to.ip() == vm {
                // This host has passed the connection on, so it has an entry already.
                let own = kernel.find(&entry, entry.sent.reversed());
                result = result
                    .and(own.and_then(|own| own.map_or(Ok(()), |own| unmark(&mut kernel, &host, &own))));
            } else {
                others.extend(host.import(entry, through, vm).map(|entry| (vm, entry)));
            }
        }
        // The joined entries come first. Another one may need the port that their local entry has.
        for (vm, entry) in joined.into_iter().chain(others) {
            let is_here = !remote.contains(&vm);
            let may_be_newer = |it: &Entry| is_here && !older.contains(&it.identity());
            let key = (entry.zone, entry.protocol, entry.sent);
            moves.postponed.entry(vm).and_modify(|earlier| _ = earlier.remove(&key));
            let step = match place(&mut kernel, &host, &entry, vm, is_here, may_be_newer) {
                Ok(false) if is_here => moves.replace(&mut kernel, &entry, vm),
                Ok(false) => {
                    moves.postponed.entry(vm).or_default().insert(key, entry);
                    Ok(())
                }
                placed => placed.map(drop),
            };
            result = result.and(step);
        }
        moves.clean_at = None;
        moves.publish();
        result.map_err(ChangeError::Connections)
    }

    /// Writes the entries that had to wait until their VM arrives.
    pub(super) fn arrive(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), ChangeError> {
        let mut moves = self.moves.borrow_mut();
        let due: Vec<_> = addresses.iter().filter_map(|vm| moves.postponed.remove_entry(vm)).collect();
        if due.is_empty() {
            return Ok(());
        }
        moves.publish();
        let mut kernel = Kernel::connect().map_err(ChangeError::Connections)?;
        let mut result = Ok(());
        for (vm, entries) in &due {
            for entry in entries.values() {
                result = result.and(moves.replace(&mut kernel, entry, *vm));
            }
        }
        result.map_err(ChangeError::Connections)
    }

    /// The nics that have these addresses.
    fn nics_with(&self, addresses: &BTreeSet<IpAddr>) -> Result<BTreeSet<NicId>, ChangeError> {
        let nics = self.nics.borrow();
        let holder = |address: &IpAddr| {
            let found = nics.iter().find(|(_, nic)| nic.addresses.contains(address));
            found.map(|(id, _)| id.clone()).ok_or(ChangeError::NoNic(*address))
        };
        addresses.iter().filter(|address| address.is_ipv4() || sysctl::has_ipv6()).map(holder).collect()
    }
}

impl Moves {
    fn replace(&mut self, kernel: &mut Kernel, entry: &Entry, vm: IpAddr) -> io::Result<()> {
        // Another connection may use the ports of one that has ended. But the rival of a joined entry is its
        // own part, which may have missed a FIN.
        let life = entry.life();
        let yields =
            life == Life::Closed || (life == Life::HalfClosed && !self.joined.contains(&entry.identity()));
        if yields && kernel.rivals(entry)?.iter().any(|rival| rival.life() > life) {
            return Ok(());
        }
        for rival in kernel.replace(entry)? {
            self.replaced.entry((rival.protocol, rival.packets_of(vm))).or_insert(rival);
        }
        Ok(())
    }
}

/// Returns false if the entry must replace its rivals. That must wait until the VM is here, because a guest
/// of this host may still talk to the VM through one of them.
fn place(
    kernel: &mut Kernel,
    host: &Host,
    entry: &Entry,
    vm: IpAddr,
    is_here: bool,
    may_be_newer: impl Fn(&Entry) -> bool,
) -> io::Result<bool> {
    // The VM of the service may move here first. Its answers must then leave this host untranslated.
    if !is_here && entry.sent.from.ip() == vm && entry.has_destination_nat() {
        return Ok(false);
    }
    if kernel.create(entry)? {
        return Ok(true);
    }
    for rival in kernel.rivals(entry)? {
        match host.verdict(entry, &rival, vm, may_be_newer(&rival)) {
            Verdict::Keep => {}
            Verdict::Renew => kernel.renew(entry)?,
            Verdict::Replace => continue,
        }
        if rival.sent == entry.sent {
            unmark(kernel, host, &rival)?;
        }
        return Ok(true);
    }
    Ok(false)
}

/// Ends the wait of a connection for the copy, so that its packets pass.
fn unmark(kernel: &mut Kernel, host: &Host, entry: &Entry) -> io::Result<()> {
    let waits = entry.mark & host.marks.mask() == host.marks.uncopied();
    if waits { kernel.mark(entry, 0, host.marks.mask()) } else { Ok(()) }
}
