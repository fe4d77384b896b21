//! What VMs must have in common to start from the same template.

use blixard_agent_api::plan::KernelPlan;
use blixard_agent_api::{BlobRef, Digest, ProjectName, ProjectStr, VmPlan};
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::template::allows_warm_start;

use crate::vm_disks;

/// The project, and all that a guest's kernel has noticed of its machine when init is ready. The host and the
/// VMM are not part of it, because a template ends with the agent that has made it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shape {
    /// VMs of one template share memory pages and secrets of their kernel, so projects share no template.
    pub project: ProjectName,
    /// Guest kernel.
    pub kernel: BlobRef,
    /// Its initramfs.
    pub initramfs: BlobRef,
    /// The init that the guest has booted with.
    pub init: Digest,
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
    /// The image that the guest has mounted, and its file system. Without one, VMs of all images fit.
    pub image: Option<(BlobRef, String)>,
}

impl Shape {
    /// The shape of a VM; `None` if it cannot start from a template.
    pub fn of(plan: &VmPlan, init: Digest, cpu: Option<&Baseline>) -> Option<Self> {
        let needs_host = plan.needs_virtiofsd() || !plan.devices.is_empty();
        if plan.fork.is_some() || needs_host || !allows_warm_start(&plan.cmdline) {
            return None;
        }
        let volumes = vm_disks::planned(plan).into_iter().map(|disk| disk.read_only);
        let image = std::iter::once(true);
        let kernel =
            KernelPlan { kernel: plan.kernel, initramfs: plan.initramfs, modules: plan.module_image };
        Self::new(
            &plan.project,
            kernel,
            init,
            (plan.vcpus, plan.memory_mib),
            image.chain(volumes).collect(),
            plan.nics().count(),
            cpu,
        )
    }

    /// A shape. `disks` lacks the disk of the modules.
    pub fn new(
        project: &ProjectStr,
        KernelPlan { kernel, initramfs, modules }: KernelPlan,
        init: Digest,
        (vcpus, memory_mib): (u8, u32),
        mut disks: Vec<bool>,
        nics: usize,
        cpu: Option<&Baseline>,
    ) -> Option<Self> {
        disks.extend(modules.map(|_| true));
        let cpu = cpu.map(serde_json::to_string).transpose().ok()?;
        Some(Self {
            project: project.to_owned(),
            kernel,
            initramfs,
            init,
            modules,
            vcpus,
            memory_mib,
            disks,
            nics,
            cpu,
            image: None,
        })
    }

    /// The same shape for only the VMs with the image of this one.
    pub fn with_image_of(&self, plan: &VmPlan) -> Self {
        Self { image: Some((plan.image, plan.image_fs.clone())), ..self.clone() }
    }

    /// The same shape for the VMs of all images.
    pub fn without_image(&self) -> Self {
        Self { image: None, ..self.clone() }
    }

    /// The content of its kernel.
    pub fn kernel_plan(&self) -> KernelPlan {
        KernelPlan { kernel: self.kernel, initramfs: self.initramfs, modules: self.modules }
    }

    /// The most disk space that its template may take, in bytes.
    pub fn template_bytes(&self) -> u64 {
        u64::from(self.boot_mib()) << 20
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

    pub fn init() -> Digest {
        Digest::from_bytes([1; 32])
    }

    /// The shape of the VMs with an image of this size.
    pub fn shape_of_image(size_bytes: u64) -> Shape {
        let any = shape(64);
        Shape { image: Some((BlobRef { size_bytes, ..any.kernel }, "erofs".into())), ..any }
    }

    /// The shape of a VM with this much memory.
    pub fn shape(memory_mib: u32) -> Shape {
        let plan: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        Shape::of(&VmPlan { memory_mib, cmdline: String::new(), ..plan }, init(), None).unwrap()
    }
}
