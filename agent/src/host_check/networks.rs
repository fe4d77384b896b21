//! Compares the networks and nics of netd with the plan.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use blixard_agent_api::VmPlan;
use blixard_netd_api::{Inventory, NetdError, NetworkSpec, NicId, NicSpec, ProblemKind};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use crate::error::sentence;
use crate::failure::Failure;
use crate::host::{Core, Host};

/// Creates the planned networks and repairs nics. Removes nics and networks that belong to nothing.
pub fn check_all(host: &Host) -> Result<(), NetdError> {
    // The plan itself is not held, because its next change would then have to copy all VMs.
    let Some(networks) = host.core().plan.as_ref().map(|plan| plan.networks.clone()) else { return Ok(()) };
    // Without networks and nics there is no need for netd, and a host may run without it.
    let idle = {
        let core = host.core();
        networks.is_empty() && core.networks.is_empty() && !core.vms.values().any(|v| v.observed.nic)
    };
    if idle && !host.config.netd.exists() {
        return Ok(());
    }
    let mut first: Result<(), NetdError> = Ok(());
    let mut note = |result: Result<(), NetdError>| {
        let is_ok = result.is_ok();
        if first.is_ok() {
            first = result;
        }
        is_ok
    };
    // VMs start as soon as their network exists, and need this then.
    let before = host.netd.list();
    if let Ok(inventory) = &before {
        host.core().path_mtu = inventory.path_mtu;
    }
    for network in &networks {
        let (begun, result) = (Instant::now(), host.netd.ensure_network(network));
        let failure = result.as_ref().err().map(|error| {
            // An address in conflict may be freed later in this check, or by a VM that is leaving.
            let conflict_stays = matches!(error, NetdError::Refused(p) if p.kind == ProblemKind::Conflict)
                && before.as_ref().is_ok_and(|inventory| is_all_planned(inventory, &host.core(), &networks))
                && host.core().network_failures.contains_key(&network.name);
            (begun, if conflict_stays { Failure::permanent(sentence(error)) } else { Failure::of(error) })
        });
        network_checked(host, network, failure);
        note(result);
    }
    let inventory = match host.netd.list() {
        Ok(inventory) => inventory,
        Err(error) => return first.and(Err(error)),
    };
    let there: BTreeSet<&NicId> = inventory.nics.iter().map(|(id, _)| id).collect();
    let whole = &there - &inventory.damaged.iter().collect();
    let (ours, lost): (BTreeSet<NicId>, _) = {
        let core = host.core();
        (core.vms.keys().map(|vm| NicId::new(*vm, 0)).collect(), lost_nics(&core, &whole))
    };
    for id in there.iter().filter(|id| !ours.contains(&id.sibling(0))) {
        tracing::info!(nic = %id, "removing a nic that belongs to no VM");
        note(host.netd.remove_nic(id));
    }
    for (plan, specs) in lost {
        let failures = specs.iter().filter(|spec| !note(update_nic(host, plan.vm, spec))).count();
        if failures == 0 && specs.len() == plan.nics().count() {
            nics_ready(host, &plan);
        }
    }
    for name in inventory.networks {
        if !networks.iter().any(|network| network.name == name) {
            note(host.netd.remove_network(&name));
        }
    }
    first
}

/// Whether netd has no network or nic that is about to be removed.
fn is_all_planned(inventory: &Inventory, core: &Core, networks: &[NetworkSpec]) -> bool {
    let planned = core.planned.values().flat_map(|plan| plan.nics());
    let nics: BTreeSet<&NicId> = planned.map(|nic| &nic.spec.id).collect();
    inventory.nics.iter().all(|(id, _)| nics.contains(id))
        && inventory.networks.iter().all(|name| networks.iter().any(|network| network.name == *name))
}

/// Notes the result of an attempt to create a network. If it is final, wakes the VMs that wait for it.
fn network_checked(host: &Host, network: &NetworkSpec, failure: Option<(Instant, Failure)>) {
    let mut core = host.core();
    let planned = core.plan.as_ref().is_some_and(|plan| plan.networks.contains(network));
    if !planned {
        return;
    }
    if let Some((begun, failure)) = failure {
        let ends_starts = failure.is_permanent() && !core.networks.contains_key(&network.name);
        core.network_failures.insert(network.name.clone(), (begun, failure));
        if !ends_starts {
            return;
        }
    } else {
        core.network_failures.remove(&network.name);
        if core.networks.insert(network.name.clone(), network.clone()).is_some() {
            return;
        }
    }
    let on_it = |plan: &VmPlan| plan.nics().any(|nic| nic.spec.network == network.name);
    let waiting: Vec<VmId> = core.planned.iter().filter(|(_, plan)| on_it(plan)).map(|(vm, _)| *vm).collect();
    for vm in waiting {
        if let Some(failing) = core.vms.get_mut(&vm).and_then(|entry| entry.failing.as_mut()) {
            failing.retry_at = Instant::now();
        }
        core.dirty.insert(vm);
    }
    host.wake.notify_one();
}

/// Passes changed ports and outbound rules on to netd. Returns whether all of them are in effect.
pub fn republish(host: &Host) -> bool {
    let changed: Vec<Arc<VmPlan>> = {
        let mut core = host.core();
        let Core { planned, republished, .. } = &mut *core;
        republished.retain(|vm| planned.contains_key(vm));
        core.republished.iter().filter_map(|vm| with_nics(&core, *vm).cloned()).collect()
    };
    let is_done = |plan: &&Arc<VmPlan>| {
        let is_done = plan.nics().all(|nic| update_nic(host, plan.vm, &nic.spec).is_ok());
        if is_done {
            nics_ready(host, plan);
        }
        is_done
    };
    changed.iter().filter(is_done).count() == changed.len()
}

/// Repairs or changes a nic, unless its VM has ended meanwhile.
fn update_nic(host: &Host, vm: VmId, spec: &NicSpec) -> Result<(), NetdError> {
    let _alone = ignore_poison(host.nic_change.write());
    let is_needed = with_nics(&host.core(), vm).is_some();
    if is_needed { host.netd.ensure_nic(spec) } else { Ok(()) }
}

/// Notes that the nics of a VM are as planned, unless the plan has changed again meanwhile.
fn nics_ready(host: &Host, plan: &VmPlan) {
    let mut core = host.core();
    if with_nics(&core, plan.vm).is_some_and(|newest| newest.nics().eq(plan.nics())) {
        core.republished.remove(&plan.vm);
    }
}

/// The plan of a VM whose nics must work. A sleeping VM has such nics. An incoming one gets its ports when it
/// arrives.
fn with_nics(core: &Core, vm: VmId) -> Option<&Arc<VmPlan>> {
    let entry = core.vms.get(&vm)?;
    let is_incoming = entry.recorded.as_ref().is_some_and(|recorded| recorded.arrival.is_some());
    core.planned.get(&vm).filter(|_| (entry.vmm.is_running() || entry.sleep.is_listening) && !is_incoming)
}

/// The VMs that have other ports or rules now, or a nic that is missing from `whole`. Each comes with the
/// nics that must be ensured.
fn lost_nics(core: &Core, whole: &BTreeSet<&NicId>) -> Vec<(Arc<VmPlan>, Vec<NicSpec>)> {
    let lost = |plan: &Arc<VmPlan>| {
        let is_lost = |spec: &&NicSpec| core.republished.contains(&plan.vm) || !whole.contains(&spec.id);
        let specs: Vec<NicSpec> = plan.nics().map(|nic| &nic.spec).filter(is_lost).cloned().collect();
        (!specs.is_empty()).then(|| (Arc::clone(plan), specs))
    };
    core.vms.keys().filter_map(|vm| with_nics(core, *vm)).filter_map(lost).collect()
}
