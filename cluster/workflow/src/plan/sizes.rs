//! Gives the services and jobs of an application the sizes that their file does not state.

use std::collections::HashMap;

use blixard_api::application_spec::ApplicationSpec;
use blixard_api::vm::VmSpec;

use super::present::Present;

/// Fills in the default sizes. What exists keeps the defaults that it got, so a new default changes nothing.
pub fn resolve(wanted: &mut ApplicationSpec, present: &Present) {
    let defaults = present.application.as_ref().and_then(|known| known.defaults.as_ref());
    let vms: HashMap<&String, &VmSpec> = present.vms.iter().map(|vm| (&vm.name, &vm.spec)).collect();
    let jobs = present.jobs.iter().map(|job| (&job.name, &job.spec)).collect();
    for (services, existing) in [(&mut wanted.services, vms), (&mut wanted.jobs, jobs)] {
        for service in services {
            let known = service.vms.iter().find_map(|name| existing.get(name).copied());
            service.spec.resolve_sizes(&service.attachments, defaults, known);
        }
    }
}
