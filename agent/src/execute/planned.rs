//! What steps look up about their VM.

use std::sync::Arc;

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmId;

use crate::failure::Failure;
use crate::host::Host;
use crate::record::Slot;

/// The plan of a VM. After its first run, a fork is planned like any other VM.
pub(super) fn plan(host: &Host, vm: VmId) -> Result<Arc<VmPlan>, Failure> {
    let core = host.core();
    let planned = core.planned.get(&vm).filter(|_| !core.is_displaced(vm)).cloned();
    let planned = planned.ok_or_else(|| Failure::new("it is no longer planned", false))?;
    let ran =
        core.vms.get(&vm).and_then(|entry| entry.recorded.as_ref()).is_some_and(|recorded| recorded.ran);
    if ran && planned.fork.is_some() {
        return Ok(Arc::new(VmPlan { fork: None, ..VmPlan::clone(&planned) }));
    }
    Ok(planned)
}

pub(super) fn slot(host: &Host, vm: VmId) -> Result<Slot, Failure> {
    let recorded = host.core().vms.get(&vm).and_then(|v| v.recorded.as_ref().map(|k| k.slot));
    recorded.ok_or_else(|| Failure::new("it has no slot", false))
}

/// The largest packet of a VM: that of its network, or of the host's way to the outside if that is smaller.
pub(super) fn mtu(host: &Host, plan: &VmPlan) -> u16 {
    let core = host.core();
    let network = plan.nics().filter_map(|nic| core.networks.get(&nic.spec.network)).max_by_key(|it| it.nat);
    let Some(network) = network else { return 1500 };
    let path = core.path_mtu.filter(|_| network.nat).and_then(|mtu| u16::try_from(mtu).ok());
    // IPv6 needs 1280 (RFC 8200 section 5).
    network.mtu.min(path.unwrap_or(u16::MAX).max(1280))
}
