//! Gives new VMs and jobs the default sizes of their project.

use blixard_api::ProjectStr;
use blixard_api::sizes::{Sizes, Unstated};
use blixard_api::vm::{CreateVm, VmSpec};
use serde_json::Value;

use crate::operations::{Api, Failure, Input, storages};
use crate::state::State;

/// Fills in the sizes that the `body` of a request leaves out. A repeated request gets those of `known`, the
/// VM or job that it has created.
pub(in crate::operations) fn fill(
    state: &State,
    project: &ProjectStr,
    body: &[u8],
    vm: &mut CreateVm,
    known: Option<&VmSpec>,
) {
    let (Some(defaults), Ok(body)) = (state.defaults(project), serde_json::from_slice::<Value>(body)) else {
        return;
    };
    let lacks = |name: &str| body.get("spec").is_some_and(|spec| spec.get(name).is_none());
    let (vcpus, memory_mib) = (lacks("vcpus").then_some(0), lacks("memory_mib").then_some(0));
    let spec = &mut vm.spec;
    spec.unstated = Unstated { vcpus, memory_mib, disk: lacks("disk_mib") };
    let has_record = !spec.default_sizes.is_empty();
    spec.resolve_sizes(&vm.attachments, Some(&defaults), known);
    match known {
        Some(known) if known.default_sizes.is_empty() && !has_record => spec.default_sizes = Sizes::default(),
        Some(known) if known.disk_grows() && spec.disk_grows() => {
            spec.disk_mib = spec.disk_mib.max(known.disk_mib)
        }
        _ => {}
    }
}

impl Api {
    /// Like [`Api::check`], for a request that may leave out sizes and the storage.
    pub(super) fn check_new(
        &self,
        project: &ProjectStr,
        body: &Input<CreateVm>,
    ) -> Result<CreateVm, Failure> {
        let mut parsed = body.parse()?;
        if let Some(vm) = &mut parsed.value {
            let state = self.consensus.replica().state();
            let known = state.vm(vm.id).filter(|known| known.project == project);
            fill(&state, project, body.bytes(), vm, known.map(|known| known.spec.as_ref()));
            storages::defaults::fill(&state, project, &mut vm.spec, known.map(|known| known.spec.as_ref()));
        }
        self.check(project, parsed)
    }
}
