//! The steps for a VM's nics.

use blixard_agent_api::plan::NicPlan;
use blixard_netd_api::{NetdError, NicId, NicSpec, ProblemKind};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::planned::plan;
use crate::error::sentence;
use crate::failure::Failure;
use crate::host::{Host, HostCheck};
use crate::record::Record;

pub(super) fn open_nic(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    if plan.nic.is_none() {
        return Ok(());
    }
    // Record the nic before it can exist, so that a later removal looks for it.
    let noted = host.core().vms.get(&vm).is_some_and(|v| v.recorded.as_ref().is_some_and(|k| k.nic));
    if !noted {
        host.record(Record::Nic { vm, exists: true })?;
    }
    host.change(vm, |entry| entry.observed.nic = true);
    host.close_taps(vm);
    let standby = host.core().recorded(vm).is_some_and(|recorded| recorded.arrival.is_some());
    let open = |nic: &NicPlan| open_tap(host, &NicSpec { standby, ..nic.spec.clone() });
    let taps = plan.nics().map(open).collect::<Result<Vec<_>, _>>()?;
    host.change(vm, |entry| entry.taps = taps);
    Ok(())
}

fn open_tap(host: &Host, nic: &NicSpec) -> Result<std::os::fd::OwnedFd, Failure> {
    host.netd.open_nic(nic).map_err(|error| {
        if let NetdError::Refused(problem) = &error {
            if problem.kind == ProblemKind::NoNetwork {
                lost_network(host, &nic.network);
            }
            if matches!(problem.kind, ProblemKind::Full | ProblemKind::PortTaken) {
                return Failure::refused_by_host(sentence(&error));
            }
        }
        Failure::of(&error)
    })
}

fn lost_network(host: &Host, name: &str) {
    let mut core = host.core();
    core.networks.remove(name);
    core.checks.soon(HostCheck::Networks);
    host.wake.notify_one();
}

pub(super) fn remove_nic(host: &Host, vm: VmId) -> Result<(), Failure> {
    // Close the TAP too: it does not work without its nic.
    host.close_taps(vm);
    let no_update = ignore_poison(host.nic_change.read());
    host.netd.remove_nic(&NicId::new(vm, 0)).map_err(|e| Failure::temporary(&e))?;
    drop(no_update);
    let recorded = host.core().vms.get(&vm).is_some_and(|v| v.recorded.is_some());
    if recorded {
        host.record(Record::Nic { vm, exists: false })?;
    }
    host.change(vm, |entry| entry.observed.nic = false);
    Ok(())
}
