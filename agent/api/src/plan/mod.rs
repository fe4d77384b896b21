//! The desired state of a host. A plan is complete: the agent never has to ask for more.

mod vm;
mod volume;

use std::collections::BTreeMap;
use std::fmt;

use blixard_netd_api::NetworkSpec;
use blixard_project::ProjectName;
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::outbound::{Outbound, Rule};
use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::moves::MovesPlan;
use crate::standby::StandbyPlan;
use crate::storage::StoragePlan;

pub use vm::{DomainsPlan, Epoch, ForkPlan, Inactive, LimitsPlan, NicPlan, OnLeaseEnd, Run, Start, VmPlan};
pub use volume::{
    DiskPlan, MOUNT_PATH_MAX, MOUNTS_MAX, MountPlan, NamedVolumePlan, SERIAL_BITS, SavedPlan, SharePlan,
    VOLUME_BYTES_MAX, VOLUME_BYTES_MIN,
};

/// Maximum number of VMs in a plan.
pub const VMS_MAX: usize = 10_000;
/// Maximum number of named volumes in a plan.
pub const VOLUMES_MAX: usize = 10_000;

/// Version number of a host's plan, increased with every change. The agent refuses a plan with a lower one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Everything that one host must run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostPlan {
    /// Number of this plan.
    pub generation: Generation,
    /// Networks that must exist on this host.
    pub networks: Vec<NetworkSpec>,
    /// VMs that must be on this host. The agent ends a VM that is no longer listed, and keeps its volume
    /// unless `removed` lists the VM.
    pub vms: Vec<VmPlan>,
    /// Content to keep or to request, in addition to what the VMs name.
    pub blobs: Vec<BlobRef>,
    /// The cluster that this plan comes from: a random or otherwise unique number that never changes. An
    /// agent that has VMs of another cluster refuses the plan.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cluster: u64,
    /// VMs and named volumes that a user removed: their volumes are deleted. Nothing else in a plan deletes a
    /// named volume or the disk of a VM that has run. If such a VM or volume left this host earlier and was
    /// kept then, this list does not delete the kept disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<VmId>,
    /// The projects of the ids in `removed`. The agent keeps a disk of another project with such an id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_projects: BTreeMap<VmId, ProjectName>,
    /// VMs that a user removed, and whose volumes are to be kept. `removed` does not list them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keep: BTreeMap<VmId, KeepPlan>,
    /// This host has leases: its VMs may be started elsewhere when a lease ends. An agent without a lease
    /// waits for one before it starts such VMs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leased: bool,
    /// When the cluster was last restored, in milliseconds of Unix time; 0 if it never was. The agent
    /// stores it for [`Request::StoredPlan`](crate::Request::StoredPlan), and with each standby copy.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restored_at_ms: u64,
    /// The cluster may not know all that it needs, so no content or snapshot expires.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_all: bool,
    /// The image below each volume that holds the changes to one. A restored cluster reads it back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disk_images: BTreeMap<VmId, BlobRef>,
    /// Search domains and options for the resolvers of all guests.
    #[serde(default, skip_serializing_if = "NameOptions::is_empty")]
    pub name_options: NameOptions,
    /// Named volumes that must exist on this host. One that is no longer listed becomes a kept disk
    /// ([`HostReport::kept`](crate::report::HostReport::kept)) with the volume's id as `vm`, unless `removed`
    /// lists it: then it is deleted. In both cases the agent first waits for VMs that have it attached. A
    /// kept one becomes the named volume again when it is listed again in its project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<NamedVolumePlan>,
    /// New volumes and suspended forks that are copies of data that can change, each with a time in
    /// milliseconds of Unix time. Such a copy fails for good if the host was away until after this time, or
    /// the agent restarts before it is complete. A volume also does if its first attempt fails.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub copy_by: BTreeMap<VmId, u64>,
    /// The outbound rules of projects.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub outbound: BTreeMap<ProjectName, Vec<Rule>>,
    /// Records of the cluster that concern this host, such as the services of its VMs. The agent only stores
    /// the text for [`Request::StoredPlan`](crate::Request::StoredPlan).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub memo: String,
    /// Storages, and the volumes on them.
    #[serde(default, skip_serializing_if = "StoragePlan::is_empty")]
    pub storage: StoragePlan,
    /// Moves from and to this host.
    #[serde(default, skip_serializing_if = "MovesPlan::is_empty")]
    pub moves: MovesPlan,
    /// Copies of the disks of other hosts, and what a failover has left.
    #[serde(default, skip_serializing_if = "StandbyPlan::is_empty")]
    pub standby: StandbyPlan,
    /// The processor that guests get with each new start. Absent: all that this host has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<CpuBaseline>,
    /// The kernels that new VMs get, by name, so that the agent can make templates ahead. `blobs` lists their
    /// content.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kernels: BTreeMap<String, KernelPlan>,
}

/// The content of a guest kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KernelPlan {
    /// The kernel.
    pub kernel: BlobRef,
    /// Its initramfs.
    pub initramfs: BlobRef,
    /// The image with its modules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub modules: Option<BlobRef>,
}

impl KernelPlan {
    /// All of it.
    pub fn blobs(self) -> impl Iterator<Item = BlobRef> {
        [self.kernel, self.initramfs].into_iter().chain(self.modules)
    }
}

/// How to keep the volume of a removed VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeepPlan {
    /// Project of the VM. The entry does not apply to a disk of another project with the same id.
    pub project: ProjectName,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl VmPlan {
    /// A copy whose nics have its outbound rules and those of its project. A plan has each list only once.
    #[must_use]
    pub fn with_outbound(&self, host: &HostPlan) -> Self {
        let mut plan = self.clone();
        for nic in plan.nic.iter_mut().chain(&mut plan.more_nics) {
            let project = host.outbound.get(&self.project).cloned();
            nic.spec.outbound = Outbound { project, own: self.outbound.clone(), isolated: self.isolated };
        }
        plan
    }
}
