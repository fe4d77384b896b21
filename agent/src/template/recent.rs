//! The shapes that VMs have used lately, so that their templates can be made before the next VM. Pure.
//!
//! An entry names its kernel, so it also holds after that kernel has been imported again.

use blixard_agent_api::{Digest, HostPlan, ProjectName};
use serde::{Deserialize, Serialize};

use crate::shape::Shape;

/// Time after which an unused shape is forgotten, in milliseconds.
const KEEP_MS: u64 = 7 * 24 * 3600 * 1000;
/// A further use is not stored for this time, in milliseconds.
const PRECISION_MS: u64 = 3600 * 1000;
/// Most shapes that are remembered.
const COUNT_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Machine {
    /// A stored list whose entries lack it is dropped.
    project: ProjectName,
    kernel: String,
    vcpus: u8,
    memory_mib: u32,
    /// Without the disk of the modules, which only newer imports of a kernel have.
    disks: Vec<bool>,
    nics: usize,
}

/// The shapes with their last use in milliseconds of Unix time, the newest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Recent(Vec<(Machine, u64)>);

impl Recent {
    /// Notes a use. Returns whether the list must be stored. A kernel that has been replaced is left out,
    /// because no new VM gets it.
    pub fn note(&mut self, shape: &Shape, plan: &HostPlan, now_ms: u64) -> bool {
        let Some((name, _)) = plan.kernels.iter().find(|(_, kernel)| **kernel == shape.kernel_plan()) else {
            return false;
        };
        let Shape { vcpus, memory_mib, nics, .. } = *shape;
        let mut disks = shape.disks.clone();
        disks.pop_if(|_| shape.modules.is_some());
        let machine =
            Machine { project: shape.project.clone(), kernel: name.clone(), vcpus, memory_mib, disks, nics };
        if self.0.iter().any(|(known, at_ms)| *known == machine && now_ms.abs_diff(*at_ms) < PRECISION_MS) {
            return false;
        }
        self.0.retain(|(known, _)| *known != machine);
        self.0.insert(0, (machine, now_ms));
        self.0.truncate(COUNT_MAX);
        true
    }

    /// The shapes that such VMs would have now, the newest first.
    pub fn shapes(&self, plan: &HostPlan, init: Digest, now_ms: u64) -> Vec<Shape> {
        let fresh = self.0.iter().filter(|(_, at_ms)| now_ms < at_ms.saturating_add(KEEP_MS));
        let shape = |(it, _): &(Machine, u64)| {
            let kernel = *plan.kernels.get(&it.kernel)?;
            Shape::new(
                &it.project,
                kernel,
                init,
                (it.vcpus, it.memory_mib),
                it.disks.clone(),
                it.nics,
                plan.cpu.as_ref(),
            )
        };
        fresh.filter_map(shape).collect()
    }
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::BlobRef;
    use blixard_agent_api::plan::KernelPlan;

    use super::*;
    use crate::shape::tests::{init, shape};

    fn plan_with(kernel: KernelPlan) -> HostPlan {
        HostPlan { kernels: [("default".into(), kernel)].into(), ..HostPlan::default() }
    }

    #[test]
    fn shapes_are_stored_once_an_hour_and_forgotten_after_a_week() {
        let (mut recent, plan) = (Recent::default(), plan_with(shape(64).kernel_plan()));
        assert!(recent.note(&shape(64), &plan, 0) && recent.note(&shape(128), &plan, 1));
        assert!(!recent.note(&shape(64), &plan, PRECISION_MS - 1));
        assert_eq!(recent.shapes(&plan, init(), 2), [shape(128), shape(64)]);
        assert!(recent.note(&shape(64), &plan, PRECISION_MS));
        assert_eq!(recent.shapes(&plan, init(), KEEP_MS), [shape(64), shape(128)]);
        assert_eq!(recent.shapes(&plan, init(), KEEP_MS + 1), [shape(64)]);
        assert_eq!(recent.shapes(&HostPlan::default(), init(), 2), [], "the kernel was removed");
    }

    #[test]
    fn a_shape_follows_its_kernel_to_a_new_import_with_modules() {
        let (mut recent, old) = (Recent::default(), KernelPlan { modules: None, ..shape(64).kernel_plan() });
        let used = Shape::new("shop".into(), old, init(), (1, 64), vec![true, false], 1, None).unwrap();
        let new = KernelPlan { modules: Some(BlobRef { size_bytes: 7, ..old.kernel }), ..old };
        assert!(!recent.note(&used, &plan_with(new), 0));
        assert!(recent.note(&used, &plan_with(old), 0));
        let next = Shape::new("shop".into(), new, init(), (1, 64), vec![true, false], 1, None).unwrap();
        assert_eq!(recent.shapes(&plan_with(new), init(), 0), std::slice::from_ref(&next));
        assert!(!recent.note(&next, &plan_with(new), 1), "it is the same entry");
    }
}
