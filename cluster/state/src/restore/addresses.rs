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
        // The backup may have addresses that were released before the pool lost them.
        let lost = self.addresses.values().filter(|given| given.pool == pool.name && !pool.keeps(given));
        let lost = lost.filter(|given| self.is_older(&Subject::Address(given.address.to_string()), at));
        for given in lost.cloned().collect::<Vec<_>>() {
            self.drop_address(&given);
        }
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
        let pool = self.address_pools().find(|pool| pool.contains(*address)).map(|pool| pool.name.clone());
        let why = match (self.age(&subject, at), pool) {
            (Age::Outdated, _) => return,
            (Age::Overruled, _) if is_same => return,
            (Age::Newest, _) if is_same => return self.set_known_at(&subject, at),
            (Age::Overruled, _) => "it may have been changed since the restore",
            (_, None) => "no pool has it",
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
