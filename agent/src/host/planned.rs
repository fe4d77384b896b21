//! Takes a new plan, or a change of the stored one, into the shared state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use blixard_agent_api::{HostPlan, PlanChange, VmPlan};
use blixard_vmm_api::VmId;

use super::{Core, HostCheck, roles};
use crate::terms::Terms;

/// Whether new VMs need other templates.
fn shapes_differ(old: &HostPlan, new: &HostPlan) -> bool {
    (&old.kernels, &old.cpu) != (&new.kernels, &new.cpu)
}

impl Core {
    /// Replaces the stored plan.
    pub fn set_plan(&mut self, plan: HostPlan) {
        self.freezer.set_plan(&plan);
        self.names = self.leaving(&plan);
        let roles = std::mem::replace(&mut self.roles, roles::of_plan(&plan.moves).collect());
        self.set_host_parts(&plan);
        let mut planned: BTreeMap<VmId, &VmPlan> = plan.vms.iter().map(|vm| (vm.vm, vm)).collect();
        let all: BTreeSet<VmId> =
            planned.keys().chain(self.planned.keys()).chain(self.vms.keys()).copied().collect();
        for vm in all {
            let has_other_role = roles.get(&vm) != self.roles.get(&vm);
            self.set_vm(vm, planned.remove(&vm).map(|it| it.with_outbound(&plan)), has_other_role);
        }
        self.report_log.forget(self.revision);
        let has_other_shapes = self.plan.as_ref().is_none_or(|stored| shapes_differ(stored, &plan));
        self.finish(Arc::new(plan), has_other_shapes);
    }

    /// Changes the stored plan. `terms` and `names` are those after the change.
    pub fn change_plan(&mut self, change: PlanChange, terms: Terms, names: BTreeMap<VmId, String>) {
        let Some(stored) = self.plan.clone() else { return };
        self.freezer.set_terms(terms, &change.plan);
        self.names = names;
        // A VM may have been forgotten while the change was stored.
        self.names.retain(|vm, _| self.vms.contains_key(vm));
        let vms: Vec<VmPlan> = change.plan.vms.iter().map(|vm| vm.with_outbound(&change.plan)).collect();
        let dropped: Vec<VmId> =
            change.dropped.iter().copied().filter(|vm| self.planned.contains_key(vm)).collect();
        // The steps of these VMs also depend on other parts of the plan.
        let has_other_volumes = stored.volumes != change.plan.volumes;
        let depends = |vm: &&VmPlan| vm.fork.is_some() || (has_other_volumes && !vm.mounts.is_empty());
        let dependent = stored.vms.iter().filter(depends).map(|vm| &vm.vm);
        let leaving = stored.removed.iter().chain(&change.plan.removed).chain(change.plan.keep.keys());
        let others = dependent.chain(leaving).chain(self.names.keys()).filter(|vm| self.vms.contains_key(vm));
        self.dirty.extend(others);
        let has_other_shapes = shapes_differ(&stored, &change.plan);
        self.plan = None;
        let mut plan = Arc::unwrap_or_clone(stored);
        change.apply_to(&mut plan);
        self.set_host_parts(&plan);
        let plan = Arc::new(plan);
        self.plan = Some(Arc::clone(&plan));
        let changed = vms.into_iter().map(|vm| (vm.vm, Some(vm)));
        for (vm, planned) in changed.chain(dropped.into_iter().map(|vm| (vm, None))) {
            self.set_vm(vm, planned, false);
            self.note_change(vm);
        }
        self.finish(plan, has_other_shapes);
    }

    /// Names of VMs that are here, and that the plan no longer has after this change.
    pub fn leaving_after(&self, change: &PlanChange) -> BTreeMap<VmId, String> {
        let dropped = change.dropped.iter().filter_map(|vm| Some((*vm, self.name_of(*vm)?.to_owned())));
        let mut names = self.names.clone();
        names.extend(dropped);
        for vm in &change.plan.vms {
            names.remove(&vm.vm);
        }
        names
    }

    fn set_host_parts(&mut self, plan: &HostPlan) {
        self.removed = plan.removed.iter().copied().collect();
        self.moves.set_plan(plan);
        self.copies.set_plan(plan);
        self.named.set_plan(plan, &mut self.strays);
        self.named.set_images(plan);
        self.storages.set_plan(&plan.storage.pools);
    }

    /// Replaces the plan of one VM, and has the reconcile loop check the VM.
    fn set_vm(&mut self, vm: VmId, new: Option<VmPlan>, has_other_role: bool) {
        let new = new.map(Arc::new);
        let old = match &new {
            Some(new) => self.planned.insert(vm, Arc::clone(new)),
            None => self.planned.remove(&vm),
        };
        if new.as_ref().is_some_and(|plan| plan.idle_suspend_ms.is_some()) {
            self.with_idle_time.insert(vm);
        } else {
            self.with_idle_time.remove(&vm);
        }
        for blob in new.iter().flat_map(|new| new.blobs()) {
            *self.content_users.entry(blob).or_default() += 1;
        }
        for blob in old.iter().flat_map(|old| old.blobs()) {
            self.content_users.entry(blob).and_modify(|users| *users = users.saturating_sub(1));
        }
        if new.as_ref().is_some_and(|new| self.must_republish(old.as_deref(), new)) {
            self.checks.soon(HostCheck::Nics);
            self.republished.insert(vm);
        }
        let entry = self.vms.entry(vm).or_default();
        let rest = |plan: &Arc<VmPlan>| (plan.inactive, plan.idle_suspend_ms);
        if let Some((old, new)) = old.as_ref().map(rest).zip(new.as_ref().map(rest))
            && old != new
        {
            entry.start.not_suspended = None;
            entry.sleep.restart();
            // A user who resumes a VM expects it to run, also if it was asleep before.
            entry.sleep.is_wanted |= old.0 != new.0;
        }
        if let Some(size_bytes) = self.strays.remove(&vm) {
            entry.got_volume(size_bytes);
        }
        if let Some(failing) = entry.failing.as_mut().filter(|_| old != new || has_other_role) {
            failing.retry_at = Instant::now();
        }
        self.dirty.insert(vm);
    }

    /// Whether netd must get the published ports or the outbound rules of a VM again.
    fn must_republish(&self, old: Option<&VmPlan>, new: &VmPlan) -> bool {
        fn ports(plan: &VmPlan) -> &[blixard_netd_api::PortSpec] {
            plan.nic.as_ref().map_or(&[], |nic| &nic.spec.ports)
        }
        let has_other_rules = match old {
            Some(old) => old.nics().zip(new.nics()).any(|(old, new)| old.spec.outbound != new.spec.outbound),
            // A new VM gets its rules with its nics. An earlier agent may not have passed a change on.
            None => self.plan.is_none() && new.has_outbound(),
        };
        has_other_rules || old.map(ports).unwrap_or_default() != ports(new)
    }

    fn finish(&mut self, plan: Arc<HostPlan>, has_other_shapes: bool) {
        self.content_users.retain(|_, users| *users > 0);
        self.content = plan.blobs.iter().chain(self.content_users.keys()).copied().collect();
        let networks: BTreeMap<_, _> = plan.networks.iter().map(|n| (n.name.clone(), n.clone())).collect();
        self.network_failures.retain(|name, _| networks.contains_key(name));
        if networks != self.networks {
            self.networks.retain(|name, spec| networks.get(name) == Some(spec));
            self.checks.soon(HostCheck::Networks);
        }
        if has_other_shapes || self.snapshots.has_others(&self.planned) {
            self.checks.soon(HostCheck::Storage);
        }
        self.plan = Some(plan);
        self.revision += 1;
    }
}
