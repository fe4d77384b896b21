//! The table of VMs and its indexes. Only this file changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::project::Usage;
use blixard_api::{ProjectName, ProjectStr, VmId};

use super::attention::{Attended, Attention};
use super::plan_size::vm_plan_bytes;
use crate::moves::Arrival;
use crate::table::{Table, private_index, private_table};
use crate::{NodeId, State, VmRecord, list_version, scheduling};

private_index! {
    /// The last records of the VMs that were removed since [`State::take_removed`] was called.
    Removed(Vec<Arc<VmRecord>>);
}

/// All VMs.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Vms {
    table: Table<VmRecord>,
    /// By project and name.
    names: BTreeMap<ProjectName, BTreeMap<String, VmId>>,
    /// By network and host number.
    hosts: BTreeMap<String, BTreeMap<u32, VmId>>,
    /// The part of each VM's id that is in the name of its nic, and the VM.
    nics: BTreeSet<(u128, VmId)>,
    /// Each fork after the VM that it was forked from.
    forks: BTreeSet<(VmId, VmId)>,
    /// By node.
    node_vms: BTreeMap<NodeId, BTreeSet<VmId>>,
    /// How many each project has on each node.
    node_projects: BTreeMap<NodeId, BTreeMap<ProjectName, usize>>,
    attended: Attended,
}

private_table!(Vms, VmRecord);

impl State {
    /// VMs in order of id.
    pub fn vms(&self) -> impl Iterator<Item = &Arc<VmRecord>> {
        self.vms.values()
    }

    /// Number of VMs.
    pub fn vm_count(&self) -> usize {
        self.vms.len()
    }

    /// A VM.
    pub fn vm(&self, id: VmId) -> Option<&Arc<VmRecord>> {
        self.vms.get(&id)
    }

    /// A VM by its project and name.
    pub fn vm_named(&self, project: &ProjectStr, name: &str) -> Option<&Arc<VmRecord>> {
        self.vms.get(self.vms.names.get(project)?.get(name)?)
    }

    /// VMs of a project in order of name, beginning after `after`.
    pub fn vms_of<'a>(
        &'a self,
        project: &ProjectStr,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<VmRecord>> + use<'a> {
        use std::ops::Bound;
        let begin = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.to_owned()));
        let names = self.vms.names.get(project);
        names
            .into_iter()
            .flat_map(move |names| names.range((begin.clone(), Bound::Unbounded)))
            .filter_map(|(_, id)| self.vms.get(id))
    }

    /// VMs of a node in order of id.
    pub fn vms_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<VmRecord>> {
        self.vms.node_vms.get(&node).into_iter().flatten().filter_map(|id| self.vms.get(id))
    }

    /// The VMs that need this attention, in order of id.
    pub fn vms_needing(&self, attention: Attention) -> impl Iterator<Item = &Arc<VmRecord>> {
        self.vms.attended.with(attention).filter_map(|id| self.vms.get(&id))
    }

    /// How many VMs a node has.
    pub fn vm_count_on(&self, node: NodeId) -> usize {
        self.vms.node_vms.get(&node).map_or(0, BTreeSet::len)
    }

    /// VMs whose ids begin with this text, in order of id.
    pub fn vms_by_id(&self, beginning: &str) -> impl Iterator<Item = &Arc<VmRecord>> {
        let wanted = beginning.to_ascii_uppercase();
        // The lowest and the highest id of 26 characters with this prefix.
        let ends: (Result<VmId, _>, Result<VmId, _>) =
            (format!("{wanted:0<26}").parse(), format!("{wanted:Z<26}").parse());
        let range = match ends {
            (Ok(first), Ok(last)) if first <= last => Some(self.vms.range::<VmId, _>(first..=last)),
            _ => None,
        };
        let vms = range.into_iter().flatten().map(|(_, vm)| vm);
        vms.filter(move |vm| vm.id.to_string().starts_with(&wanted))
    }

    /// The last records of the VMs that were removed since the last call.
    pub fn take_removed(&mut self) -> Vec<Arc<VmRecord>> {
        std::mem::take(&mut self.removed.0)
    }

    /// Reports the VMs that this state lacks as removed, when it replaces another one.
    pub(crate) fn note_removed_since(&mut self, before: &Self) {
        self.removed.0 = before.vms().filter(|vm| self.vm(vm.id).is_none()).cloned().collect();
    }

    /// The version of the VMs of a project.
    pub(crate) fn vms_version(&self, project: &ProjectStr) -> u64 {
        list_version::hash(self.vms_of(project, None).map(|vm| (list_version::id_key(vm.id), vm.generation)))
    }

    /// The forks of a VM in order of id.
    pub(crate) fn forks_of(&self, id: VmId) -> impl Iterator<Item = &Arc<VmRecord>> {
        let all = (id, VmId::from_u128(0))..=(id, VmId::from_u128(u128::MAX));
        self.vms.forks.range(all).filter_map(|(_, fork)| self.vm(*fork))
    }

    /// The VMs of a network by their host numbers.
    pub(crate) fn hosts_in(&self, network: &str) -> Option<&BTreeMap<u32, VmId>> {
        self.vms.hosts.get(network)
    }

    /// The projects that have VMs on a node.
    pub(super) fn projects_on(&self, node: NodeId) -> impl Iterator<Item = &ProjectName> {
        self.vms.node_projects.get(&node).into_iter().flat_map(BTreeMap::keys)
    }

    /// Whether the nic of a VM with this id would have the name of another one.
    pub(super) fn has_nic_like(&self, id: VmId) -> bool {
        let part = nic_part(id);
        self.vms.nics.range((part, VmId::from_u128(0))..).next().is_some_and(|(other, _)| *other == part)
    }
}

impl State {
    /// Stores a VM whose name, node, nics, ports, mounts and size are those that the indexes have.
    pub(crate) fn put_vm(&mut self, mut vm: VmRecord) -> Arc<VmRecord> {
        self.note_failover(&vm);
        self.forget_ended(&mut vm);
        self.forget_withdrawal(&mut vm);
        self.forget_inactive(&mut vm);
        vm.forget_resumption();
        self.follow_expiry(&mut vm);
        if vm.moved_in_this_start().is_none() {
            vm.former_nodes.clear();
        }
        self.note_storages(&mut vm);
        self.follow_member(vm.id, Some(&vm));
        if let Some(node) = self.vms.get(&vm.id).and_then(|before| before.resumes_on()) {
            self.view.take(node, vm.id);
        }
        scheduling::put(&mut self.view, &vm);
        self.note_standby_vm(&vm);
        self.note_root_image(&vm);
        self.vms.attended.note(&vm);
        self.vms.table.put(vm)
    }

    /// Changes any fields of a VM, if it exists. The caller changes the plan.
    pub(crate) fn rewrite_vm(&mut self, id: VmId, edit: impl FnOnce(&mut VmRecord)) {
        let Some(mut vm) = self.vms.get(&id).map(|vm| VmRecord::clone(vm)) else { return };
        edit(&mut vm);
        self.replace_vm(vm);
    }

    /// Stores a VM that is new, or differs in any fields. The caller changes the plan.
    pub(crate) fn replace_vm(&mut self, vm: VmRecord) -> Arc<VmRecord> {
        if let Some(before) = self.vm(vm.id).cloned() {
            self.unindex(&before);
        }
        self.index(&vm);
        self.put_vm(vm)
    }

    /// Takes a volume from a VM that the caller then stores.
    pub(crate) fn unmount(&mut self, vm: &mut VmRecord, volume: &str) {
        self.unindex(vm);
        Arc::make_mut(&mut vm.attachments).mounts.retain(|mount| mount.volume != volume);
        self.index(vm);
    }

    /// Records that a failed move has used up a placement of a VM.
    pub(crate) fn spend_epoch(&mut self, id: VmId, epoch: u64) {
        if let Some(vm) = self.vms.table.edit(id) {
            vm.upkeep.spent_epoch = epoch;
        }
    }

    /// Records whether the data of a VM has arrived, if its move awaits that.
    pub(crate) fn set_arrival(&mut self, id: VmId, arrival: Arrival) {
        let awaits = |vm: &VmRecord| vm.moved().is_some_and(|moved| moved.arrival == Arrival::Awaited);
        if let Some(moved) = self.vms.table.edit_if(&id, awaits).and_then(|vm| vm.upkeep.moved.as_mut()) {
            moved.arrival = arrival;
        }
    }

    /// Adds a VM as it is. [`Self::loaded`] must follow.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn insert_vm(&mut self, vm: VmRecord) {
        self.index(&vm);
        self.vms.table.put(vm);
    }

    /// Takes out a VM that the same command adds again, so watchers see no removal.
    pub(crate) fn take_vm(&mut self, vm: &VmRecord) {
        self.unindex(vm);
        self.vms.table.remove(&vm.id);
    }

    /// Removes the record of a VM of which nothing is left.
    pub(crate) fn remove_vm(&mut self, vm: Arc<VmRecord>) {
        self.unindex(&vm);
        self.note_standby_vm(&vm);
        self.follow_member(vm.id, None);
        if let Some(node) = vm.resumes_on() {
            self.view.take(node, vm.id);
        }
        self.vms.table.remove(&vm.id);
        self.removed.0.push(vm);
    }

    pub(super) fn index(&mut self, vm: &VmRecord) {
        self.vms.names.entry(vm.project.clone()).or_default().insert(vm.name.clone(), vm.id);
        for nic in vm.nics() {
            self.vms.hosts.entry(nic.network.clone()).or_default().insert(nic.host, vm.id);
        }
        self.count_usage(&vm.project, &vm.largest(), Usage::plus);
        self.vms.nics.insert((nic_part(vm.id), vm.id));
        self.vms.forks.extend(vm.fork.map(|fork| (fork.of, vm.id)));
        self.vms.attended.note(vm);
        self.volumes.add_user(vm);
        self.ports.add(vm);
        self.plan_bytes.add(vm.node, vm_plan_bytes(vm));
        self.vms.node_vms.entry(vm.node).or_default().insert(vm.id);
        *self.vms.node_projects.entry(vm.node).or_default().entry(vm.project.clone()).or_default() += 1;
    }

    pub(super) fn unindex(&mut self, vm: &VmRecord) {
        self.view.take(vm.node, vm.id);
        self.count_usage(&vm.project, &vm.largest(), Usage::minus);
        self.vms.nics.remove(&(nic_part(vm.id), vm.id));
        if let Some(fork) = vm.fork {
            self.vms.forks.remove(&(fork.of, vm.id));
        }
        self.vms.attended.forget(vm.id);
        self.volumes.remove_user(vm);
        self.ports.remove(vm);
        if let Some(vms) = self.vms.node_vms.get_mut(&vm.node) {
            vms.remove(&vm.id);
            if vms.is_empty() {
                self.vms.node_vms.remove(&vm.node);
            }
        }
        self.plan_bytes.subtract(vm.node, vm_plan_bytes(vm));
        if let Some(projects) = self.vms.node_projects.get_mut(&vm.node) {
            match projects.get_mut(&vm.project) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(projects.remove(&vm.project)),
            }
            if projects.is_empty() {
                self.vms.node_projects.remove(&vm.node);
            }
        }
        if let Some(names) = self.vms.names.get_mut(&vm.project) {
            names.remove(&vm.name);
            if names.is_empty() {
                self.vms.names.remove(&vm.project);
            }
        }
        for nic in vm.nics() {
            let Some(hosts) = self.vms.hosts.get_mut(&nic.network) else { continue };
            hosts.remove(&nic.host);
            if hosts.is_empty() {
                self.vms.hosts.remove(&nic.network);
            }
        }
    }

    pub(crate) fn has_vms_on(&self, project: &ProjectStr, node: NodeId) -> bool {
        self.vms.node_projects.get(&node).is_some_and(|projects| projects.contains_key(project))
    }
}

/// The part of an id that is in [`NicId`](blixard_netd_api::NicId).
fn nic_part(vm: VmId) -> u128 {
    vm.to_u128() & ((1 << 50) - 1)
}

/// An invariant of the state.
pub(crate) fn names_are_unique(state: &State) -> bool {
    let names: BTreeSet<_> = state.vms.values().map(|vm| (&vm.project, &vm.name)).collect();
    names.len() == state.vms.len()
        && state.vms.values().all(|vm| state.vm_named(&vm.project, &vm.name).is_some_and(|v| v.id == vm.id))
        && state.vms.names.values().map(BTreeMap::len).sum::<usize>() == state.vms.len()
}

/// An invariant of the state.
pub(crate) fn attention_is_indexed(state: &State) -> bool {
    let mut derived = Attended::default();
    state.vms().for_each(|vm| derived.note(vm));
    derived == state.vms.attended
        && state.vms().filter(|vm| state.may_be_placed(vm)).count() == state.vms_to_place().len()
}

/// An invariant of the state.
pub(crate) fn addresses_are_unique(state: &State) -> bool {
    let mut seen = BTreeSet::new();
    let nics = || state.vms.values().flat_map(|vm| vm.nics());
    nics()
        .chain(state.services().map(|service| &service.nic))
        .flat_map(crate::NicRecord::addresses)
        .all(|address| seen.insert(address))
        && state.vms.hosts.values().map(BTreeMap::len).sum::<usize>() == nics().count()
}
