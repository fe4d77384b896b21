//! What VMs must have in common to start from the same template.

use blixard_agent_api::{BlobRef, VmPlan};
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::template::allows_warm_start;

use crate::disks;

/// All that a guest's kernel has noticed of its machine when init is ready. The host and the VMM are not part
/// of it, because a template ends with the agent that has made it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shape {
    /// Guest kernel.
    pub kernel: BlobRef,
    /// Its initramfs, with init.
    pub initramfs: BlobRef,
    /// The image with the kernel's modules. It is attached as the last disk.
    pub modules: Option<BlobRef>,
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Memory in MiB.
    pub memory_mib: u32,
    /// For each disk, in the order of the bus: whether it is read-only.
    pub disks: Vec<bool>,
    /// Number of nics.
    pub nics: usize,
    /// The baseline of its processor features. It is JSON, because shapes must have an order.
    cpu: Option<String>,
}

impl Shape {
    /// The shape of a VM; `None` if it cannot start from a template.
    pub fn of(plan: &VmPlan, cpu: Option<&Baseline>) -> Option<Self> {
        if plan.fork.is_some() || plan.needs_virtiofsd() || !allows_warm_start(&plan.cmdline) {
            return None;
        }
        let volumes = disks::planned(plan).into_iter().map(|disk| disk.read_only);
        let (image, modules) = (std::iter::once(true), plan.module_image.map(|_| true));
        Some(Self {
            kernel: plan.kernel,
            initramfs: plan.initramfs,
            modules: plan.module_image,
            vcpus: plan.vcpus,
            memory_mib: plan.memory_mib,
            disks: image.chain(volumes).chain(modules).collect(),
            nics: plan.nics().count(),
            cpu: cpu.map(serde_json::to_string).transpose().ok()?,
        })
    }

    /// See [`HostPlan::cpu`](blixard_agent_api::HostPlan::cpu).
    pub fn cpu(&self) -> Option<Baseline> {
        serde_json::from_str(self.cpu.as_ref()?).ok()
    }

    /// The most memory in MiB that a kernel may use until init is ready. Its own size is about 60 MiB, and
    /// its tables take about 2 % of the memory.
    pub fn boot_mib(&self) -> u32 {
        self.memory_mib.min(256 + self.memory_mib / 24 + 4 * u32::from(self.vcpus))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The shape of a VM with this much memory.
    pub fn shape(memory_mib: u32) -> Shape {
        let plan: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        Shape::of(&VmPlan { memory_mib, cmdline: String::new(), ..plan }, None).unwrap()
    }
}
