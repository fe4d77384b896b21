//! Checks the values of a new or changed VM, and gives them the form in which they are stored.

use std::sync::Arc;

use blixard_agent_api::Digest;
use blixard_api::ProjectStr;
use blixard_api::vm::CreateVm;

use super::{inactive, port_scopes, validate, vm_network};
use crate::operations::input::Parsed;
use crate::operations::{Api, Failure, outbound, secrets, shares, storages};

impl Api {
    /// Checks everything about a new or changed VM that can be checked before it is proposed. The result has
    /// the stored form of the specification.
    ///
    /// # Errors
    /// 422 with all wrong fields, or 507.
    pub fn check(&self, project: &ProjectStr, parsed: Parsed<CreateVm>) -> Result<CreateVm, Failure> {
        let Parsed { value, mut details } = parsed;
        let Some(mut wanted) = value else { return Err(Failure::invalid(details)) };
        blixard_api::upgrade::spelling::store(&mut wanted.spec);
        let mut known: Vec<String> = details.iter().map(|d| d.field.clone()).collect();
        validate::names(project, wanted.name.as_deref(), &mut details);
        validate::mounts(&wanted.attachments, &mut details);
        shares::check(&wanted.attachments, &mut details);
        validate::limits(wanted.attachments.limits, &mut details);
        inactive::check_idle_time(&wanted.attachments, &mut details);
        let state = self.consensus.replica().state();
        // A digest stays as it is: the name may refer to another version later.
        if wanted.spec.image.parse::<Digest>().is_err()
            && let Some(image) = state.image_called(project, &wanted.spec.image)
        {
            wanted.spec.image.clone_from(&image.name);
        }
        // Earlier releases have stored longer values, which must not stand in the way of other changes.
        if let Some(vm) = state.vm(wanted.id).filter(|vm| vm.project == project) {
            let (old, new) = (&vm.spec.placement, &wanted.spec.placement);
            if new.constraints.iter().all(|it| old.constraints.contains(it)) {
                known.push("spec.placement.constraints".into());
            }
            if new.tolerations.iter().all(|it| old.tolerations.contains(it)) {
                known.push("spec.placement.tolerations".into());
            }
        }
        validate::spec(&state, project, &wanted.spec, &known, &mut details);
        storages::defaults::check(&state, project, &mut wanted, &mut details);
        secrets::check(&state, project, &wanted.spec, &wanted.attachments.secrets, &mut details);
        vm_network::check(&state, project, &mut wanted.spec, &mut wanted.attachments, &mut details);
        outbound::check_vm(&state, project, &wanted, &mut details);
        if let Some(vm) = state.vm(wanted.id).filter(|vm| vm.project == project) {
            port_scopes::keep(&mut wanted.attachments, &vm.attachments);
        }
        port_scopes::store(&mut wanted.attachments);
        drop(state);
        if !details.is_empty() {
            let no_image = details.iter().any(|d| d.field == "spec.image");
            let failure = Failure::invalid(details);
            return Err(if no_image {
                failure
                    .suggest("blixard image ls lists the images, blixard pull IMAGE gets one from a registry")
            } else {
                failure
            });
        }
        if let Some(has) = self.most_memory().filter(|has| u64::from(wanted.spec.memory_mib) > *has) {
            let asked = wanted.spec.memory_mib;
            let text = format!("{asked} MiB of memory asked for, no node has more than {has} MiB");
            return Err(Failure::no_capacity(text).suggest("ask for less memory"));
        }
        Ok(wanted)
    }

    /// The memory of the largest node in MiB; `None` until all nodes have reported theirs.
    fn most_memory(&self) -> Option<u64> {
        // The report of this node's own agent may be newer than the replicated state.
        let here = self.local.host().seen.map(|seen| seen.report.capacity.memory_mib).filter(|mib| *mib > 0);
        let state = self.consensus.replica().state();
        let of = |node: &Arc<crate::state::NodeRecord>| {
            let own = here.filter(|_| node.id == self.consensus.node());
            own.or(node.offer.capacity.map(|capacity| capacity.memory_mib))
        };
        state.nodes().map(of).collect::<Option<Vec<u64>>>()?.into_iter().max()
    }
}
