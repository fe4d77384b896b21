//! Completes the ledger records of releases that stored neither the project nor the image of a VM. Only a
//! plan of today's node has them, so this cannot be done at the start.

use blixard_agent_api::HostPlan;

use crate::error::sentence;
use crate::host::Host;
use crate::record::Recorded;

/// Records project and image of VMs whose records lack them. If that fails, the next plan tries again.
pub fn record_projects(host: &Host, plan: &HostPlan) {
    let mut core = host.core();
    for planned in plan.vms.iter().filter(|planned| !planned.project.is_empty()) {
        let recorded = core.vms.get_mut(&planned.vm).and_then(|entry| entry.recorded.as_mut());
        let Some(recorded) = recorded else { continue };
        let lacks_image = recorded.image.is_none() && recorded.project == planned.project;
        if !recorded.project.is_empty() && !lacks_image {
            continue;
        }
        let image = recorded.image.or(Some(planned.image));
        let complete = Recorded { project: planned.project.clone(), image, ..recorded.clone() };
        if let Err(error) = host.ledger.append(&complete.admission(planned.vm)) {
            tracing::warn!(vm = %planned.vm, error = sentence(&error), "cannot record the VM's project");
            return;
        }
        *recorded = complete;
    }
}
