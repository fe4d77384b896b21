//! Adopts pools and their addresses from the memo of a host.

use super::memo::HostAddress;
use super::records::Age;
use super::{Note, Subject};
use crate::address::{AddressPoolRecord, AddressRecord, Target};
use crate::{NodeId, Resource, State};

impl State {
    pub(super) fn adopt_pool(&mut self, at: u64, pool: &AddressPoolRecord) {
        let subject = Subject::Pool(pool.name.clone());
        if self.age(&subject, at) != Age::Newest {
            return;
        }
        self.set_known_at(&subject, at);
        let note = match self.address_pools.get(&pool.name) {
            Some(known) if **known == *pool => return,
            Some(_) => Note::Adopted("its ranges and projects".into()),
            None => Note::New,
        };
        self.make_room_for_pool(at, pool);
        match self.put_pool(pool) {
            Ok(_) => {
                self.note_version(Resource::AddressPool(pool.name.clone()));
                self.note(subject, note);
            }
            Err(refusal) => {
                let ranges = pool.ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                self.note(
                    subject,
                    Note::Displaced(format!("its ranges {ranges} were not adopted: {refusal}")),
                );
            }
        }
    }

    /// Takes the ranges of a pool out of older pools, and releases the older addresses that it cannot keep.
    /// Changes nothing if the pool would be refused nevertheless.
    fn make_room_for_pool(&mut self, at: u64, pool: &AddressPoolRecord) {
        let meets = |other: &AddressPoolRecord| pool.ranges.iter().any(|range| other.overlaps(*range));
        let rivals = self.address_pools.values().filter(|other| other.name != pool.name && meets(other));
        let rivals: Vec<_> = rivals.cloned().collect();
        let inside = self.addresses.values().filter(|it| it.pool == pool.name || pool.contains(it.address));
        let lost: Vec<_> = inside.filter(|given| !pool.keeps(given)).cloned().collect();
        if !self.has_room_for_pool(&pool.name)
            || pool.ranges.iter().any(|range| self.other_use(*range).is_some())
            || rivals.iter().any(|it| !self.is_older(&Subject::Pool(it.name.clone()), at))
            || lost.iter().any(|it| !self.is_older(&Subject::Address(it.address.to_string()), at))
        {
            return;
        }
        for given in &lost {
            self.drop_address(given);
        }
        self.pass_addresses_to(pool);
        for rival in rivals {
            self.shrink_pool(&rival, pool);
            self.note_version(Resource::AddressPool(rival.name.clone()));
            let text = format!("the newer pool {:?} has taken addresses of its ranges", pool.name);
            self.note(Subject::Pool(rival.name.clone()), Note::Displaced(text));
        }
    }

    pub(super) fn adopt_address(&mut self, node: NodeId, at: u64, stored: &HostAddress) {
        let HostAddress { address, project, target } = stored;
        // The host with the newer copy of a service has listed all its addresses.
        if let Target::Service(name) = target
            && self.age(&Subject::Service(project.clone(), name.clone()), at) == Age::Outdated
        {
            return;
        }
        let subject = Subject::Address(address.to_string());
        let known = self.addresses.get(address).cloned();
        let is_same = known.as_ref().is_some_and(|it| it.project == *project && it.target == *target);
        let other = self.address_to(project, target, address.is_ipv6()).cloned();
        let is_other_older =
            |it: &AddressRecord| self.is_older(&Subject::Address(it.address.to_string()), at);
        let pool = self.address_pools().find(|pool| pool.contains(*address) && pool.admits(project));
        let pool = pool.map(|pool| pool.name.clone());
        let why = match (self.age(&subject, at), pool) {
            (Age::Outdated, _) => return,
            (Age::Overruled, _) if is_same => return,
            (Age::Newest, _) if is_same => return self.set_known_at(&subject, at),
            (Age::Overruled, _) => "it may have been changed since the restore",
            (_, None) => "no pool has it for that project",
            _ if !self.leads_to(node, project, target) => "its target was not adopted from the same host",
            _ if other.as_deref().is_some_and(|it| !is_other_older(it)) => "its target has a newer address",
            (_, Some(pool)) => {
                if let Some(other) = other {
                    self.drop_address(&other);
                }
                self.give_address(*address, pool, project, target);
                self.set_known_at(&subject, at);
                self.settle(&subject, |note| matches!(note, Note::Displaced(_)));
                return self
                    .note(subject, known.map_or(Note::New, |_| Note::Adopted("where it leads".into())));
            }
        };
        let text =
            format!("it led to {target} of the project {project:?}, and was not adopted, because {why}");
        self.note(subject, Note::Displaced(text));
    }

    /// Releases an address that its target no longer has. Another host may still tell where it leads.
    pub(super) fn drop_address(&mut self, AddressRecord { address, project, target, .. }: &AddressRecord) {
        let subject = Subject::Address(address.to_string());
        self.release_address(*address);
        let text = format!("it was released, because {target} of the project {project:?} no longer had it");
        self.note(subject, Note::Displaced(text));
    }
}
