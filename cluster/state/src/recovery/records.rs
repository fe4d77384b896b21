//! Adopts the records of a memo. Several hosts have copies of the same record, and answer in any order. The
//! copy with the highest revision counts, unless a user has changed the record since the recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::{ProjectStr, VmId};

use super::memo::HostRecord;
use super::{Note, Subject};
use crate::address::{AddressCommand, Target};
use crate::mesh::{MeshCommand, MeshRecord};
use crate::{Answer, Command, NetworkCommand, NodeId, Resource, State, VmRecord};

/// The revision of what a user has changed since the recovery. No host has a newer copy.
const BY_USER: u64 = u64::MAX;

/// How the copy of a host relates to a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Age {
    /// No newer copy is known.
    Newest,
    /// Another host has a newer one.
    Outdated,
    /// A user has changed the record since the recovery, or may have after its end.
    Overruled,
}

impl State {
    /// Adopts a record that the host of a node has stored at the revision `at` of the lost state.
    pub(super) fn adopt_record(&mut self, node: NodeId, at: u64, record: &HostRecord) {
        match record {
            HostRecord::Mesh(mesh) => self.adopt_mesh(at, *mesh),
            HostRecord::Labels(id, labels) => self.adopt_labels(node, *id, labels),
            HostRecord::Service(service) => self.adopt_service(node, at, service),
            HostRecord::Pool(pool) => self.adopt_pool(at, pool),
            HostRecord::Address(address) => self.adopt_address(node, at, address),
        }
    }

    /// Handles the services and addresses of a host's VMs that its complete memo lacks.
    pub(super) fn follow_omissions(&mut self, node: NodeId, at: u64, selected: &BTreeSet<VmId>) {
        let mut notes = BTreeSet::new();
        for vm in self.vms_on(node).filter(|vm| self.is_adopted_from(node, vm)) {
            for service in self.services_of(vm) {
                let subject = Subject::Service(service.project.clone(), service.name.clone());
                if self.is_older(&subject, at) {
                    // Its VMs may have lost their labels instead, so the operator decides.
                    notes.insert((subject, Note::Unlisted));
                } else if !selected.contains(&vm.id) {
                    let text = "no service selected it, but one does now; check its labels";
                    notes.insert((Subject::Vm(vm.id), Note::Displaced(text.into())));
                }
            }
        }
        notes.into_iter().for_each(|(subject, note)| self.note(subject, note));
        for given in self.addresses.values().cloned().collect::<Vec<_>>() {
            let is_listed = match &given.target {
                Target::Vm(_) => self.leads_to(node, &given.project, &given.target),
                Target::Service(name) => {
                    self.known_at(&Subject::Service(given.project.clone(), name.clone())) == Some(at)
                }
            };
            if is_listed && self.is_older(&Subject::Address(given.address.to_string()), at) {
                self.drop_address(&given);
            }
        }
    }

    /// Whether this is a VM of the stored plan with which the node is being compared.
    fn is_adopted_from(&self, node: NodeId, vm: &VmRecord) -> bool {
        vm.node == node
            && !self.is_unconfirmed(vm.id)
            && self.unheard.get(&node).is_some_and(|host| host.adopted.contains(&vm.id))
    }

    /// Whether a target has such a VM.
    pub(super) fn leads_to(&self, node: NodeId, project: &ProjectStr, target: &Target) -> bool {
        self.vms_behind(project, target).iter().any(|vm| self.is_adopted_from(node, vm))
    }

    /// Whether a service with these labels selects such a VM.
    pub(super) fn selects_on(
        &self,
        node: NodeId,
        project: &ProjectStr,
        selector: &BTreeMap<String, String>,
    ) -> bool {
        let has_labels = |vm: &VmRecord| selector.iter().all(|(key, it)| vm.spec.labels.get(key) == Some(it));
        self.vms_on(node).any(|vm| vm.project == project && has_labels(vm) && self.is_adopted_from(node, vm))
    }

    fn adopt_labels(&mut self, node: NodeId, id: VmId, labels: &BTreeMap<String, String>) {
        let Some(known) = self.vm(id).filter(|vm| self.is_adopted_from(node, vm)).cloned() else { return };
        if *labels == known.spec.labels {
            return;
        }
        let mut vm = VmRecord::clone(&known);
        Arc::make_mut(&mut vm.spec).labels.clone_from(labels);
        self.note(Subject::Vm(id), Note::Adopted("labels".into()));
        self.drop_rollout_of(&known);
        self.drop_rollout_of(&vm);
        self.put_adopted_vm(vm);
    }

    /// A host that has not answered may know of encryption. So no host turns it off, and any host turns it
    /// on, also after the end of the recovery.
    fn adopt_mesh(&mut self, at: u64, stored: MeshRecord) {
        let Some(recovery) = self.recovery.one().filter(|recovery| at > recovery.older_revision) else {
            return;
        };
        let known = self.mesh().map(|mesh| **mesh);
        let encrypted = known.is_some_and(|it| it.encrypted) || (stored.encrypted && !recovery.chose_trust);
        let wanted = MeshRecord { encrypted, ..stored };
        let is_newest = self.age(&Subject::Mesh, at) == Age::Newest;
        let mesh = if is_newest && self.check_mesh(&wanted).is_ok() {
            self.set_known_at(&Subject::Mesh, at);
            Some(wanted)
        } else {
            known.map(|known| MeshRecord { encrypted, ..known })
        };
        if let Some(mesh) = mesh.filter(|mesh| Some(*mesh) != known) {
            self.put_mesh(mesh);
            self.note_version(Resource::Cluster);
            self.note(Subject::Mesh, Note::Adopted("its settings".into()));
        }
        if is_newest && mesh != Some(stored) {
            let what = if wanted == stored { "other ports or addresses" } else { "a trusted network" };
            self.note(Subject::Mesh, Note::Displaced(format!("a host had {what}, which was not adopted")));
        }
    }

    fn known_at(&self, subject: &Subject) -> Option<u64> {
        self.recovery.one()?.known_at.get(&subject.to_string()).copied()
    }

    pub(super) fn set_known_at(&mut self, subject: &Subject, at: u64) {
        if let Some(recovery) = self.recovery.edit(()) {
            recovery.known_at.insert(subject.to_string(), at);
        }
    }

    /// How a copy from the revision `at` relates to a record.
    pub(super) fn age(&self, subject: &Subject, at: u64) -> Age {
        match self.known_at(subject) {
            _ if !self.is_recovering() => Age::Overruled,
            Some(BY_USER) => Age::Overruled,
            Some(known) if known > at => Age::Outdated,
            _ => Age::Newest,
        }
    }

    /// Whether a record is older than the memo of the revision `at`, and so gives way to it.
    pub(super) fn is_older(&self, subject: &Subject, at: u64) -> bool {
        self.is_recovering() && self.known_at(subject).is_none_or(|known| known < at)
    }

    /// Keeps the hosts that answer later from undoing the command of a user.
    pub(super) fn overrule_hosts(&mut self, command: &Command, answer: &Answer) {
        let subject = match (command, answer) {
            (Command::Service(it), _) => Subject::Service(it.project.clone(), it.name.clone()),
            (Command::Address(_), Answer::Address(given)) => Subject::Address(given.address.to_string()),
            (Command::Address(it), _) => match it.as_ref() {
                AddressCommand::PutPool(pool) => Subject::Pool(pool.name.clone()),
                AddressCommand::DeletePool(name) => Subject::Pool(name.clone()),
                _ => return,
            },
            (
                Command::Network(
                    NetworkCommand::Allow { name, .. }
                    | NetworkCommand::AllowPorts { name, .. }
                    | NetworkCommand::Update { name, internal: Some(_), .. },
                ),
                _,
            ) => Subject::Network(name.clone()),
            (Command::Mesh(MeshCommand::Configure { from, to }), _) => {
                if let Some(recovery) = self.recovery.edit(()) {
                    recovery.chose_trust |= from.is_some_and(|from| from.encrypted) && !to.encrypted;
                }
                Subject::Mesh
            }
            _ => return,
        };
        if self.is_recovering() {
            self.set_known_at(&subject, BY_USER);
        }
    }
}
