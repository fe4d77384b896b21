//! The part of a plan about one VM.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_netd_api::NicSpec;
use blixard_project::ProjectName;
use blixard_vmm_api::VmId;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::health::HealthCheck;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::outbound::Rule;
use serde::{Deserialize, Serialize};

use super::volume::{DiskPlan, MountPlan, SharePlan};
use crate::blob::BlobRef;
use crate::standby::VmStandby;

/// Number of a VM's placement, increased each time that the VM is placed. It is a fencing token: an older
/// placement never replaces a newer one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

/// Number of a start, increased each time that the VM is asked to start. The agent runs each start at most
/// once: a VM whose workload has ended stays stopped until the number increases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Start(pub u64);

/// One VM on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmPlan {
    /// Identity.
    pub vm: VmId,
    /// Name for people and host name of the guest.
    pub name: String,
    /// Its project. The agent stores it with the VM's disk, and a VM of another project with the same
    /// identity does not get that disk.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub project: ProjectName,
    /// The placement that this plan belongs to.
    pub epoch: Epoch,
    /// Whether it must run or be stopped.
    pub run: Run,
    /// The newest start that was requested.
    pub start: Start,
    /// Number of vCPUs, 1 to 32.
    pub vcpus: u8,
    /// Memory in MiB.
    pub memory_mib: u32,
    /// Guest kernel.
    pub kernel: BlobRef,
    /// Initial RAM file system with the kernel's modules.
    pub initramfs: BlobRef,
    /// Words added to the kernel's command line.
    #[serde(default)]
    pub cmdline: String,
    /// All modules of the kernel, for programs that need more than the initramfs has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module_image: Option<BlobRef>,
    /// Root file system image, shared read-only.
    pub image: BlobRef,
    /// File system of the image: `erofs`, `squashfs` or `ext4`.
    pub image_fs: String,
    /// The VM's own writable layer.
    pub volume: DiskPlan,
    /// Its first nic, if any. Only this one has published ports.
    #[serde(default)]
    pub nic: Option<NicPlan>,
    /// Its nics in further networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_nics: Vec<NicPlan>,
    /// Domain and resolver settings of the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains: Option<Box<DomainsPlan>>,
    /// Name servers for the guest, at most 3.
    #[serde(default)]
    pub resolvers: Vec<IpAddr>,
    /// The workload. Absent: a shell on the console.
    #[serde(default)]
    pub workload: Option<Command>,
    /// How to check that the workload is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// What happens to the VM when the lease of this host ends.
    #[serde(default, skip_serializing_if = "OnLeaseEnd::is_default")]
    pub on_lease_end: OnLeaseEnd,
    /// The VM continues from a snapshot of another VM instead of booting. With start 0 the agent takes the
    /// snapshot now and keeps it on disk: the VM is suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<ForkPlan>,
    /// This placement already has a volume. If it is missing, it is lost, and the agent does not replace it
    /// with an empty one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_volume: bool,
    /// Time that the guest of an earlier start has to shut down before this one begins, in milliseconds.
    /// Absent: 10 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_grace_ms: Option<u64>,
    /// Host name of the guest. Empty: `name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// Names for the guest's `/etc/hosts`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<String, IpAddr>,
    /// The guest's `/etc/hosts` gives the host name no IPv6 address. A running VM keeps its file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv4_names_only: bool,
    /// Named volumes that the guest mounts, at most `MOUNTS_MAX`. A start waits while one of them is being
    /// created or copied, and fails if one is lost, or still in use after 30 s. A running VM keeps the mounts
    /// with which it was started. A fork that starts mounts one volume for each that its parent had, created
    /// from the copy in its snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<MountPlan>,
    /// Parts of these volumes and all other mounts, for the guest.
    #[serde(default, skip_serializing_if = "Stack::is_empty")]
    pub stack: Stack,
    /// Folders of the host that the guest mounts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<SharePlan>,
    /// How many of the host's PCI devices of each kind it gets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, u32>,
    /// Limits for its disk and network traffic. A running VM keeps those with which it was started.
    #[serde(default, skip_serializing_if = "LimitsPlan::is_default")]
    pub limits: LimitsPlan,
    /// The volumes that the cluster enlarges when they get full. The VM's own has the id of the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub growing: Vec<VmId>,
    /// Its own outbound rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outbound: Option<Vec<Rule>>,
    /// See `Outbound::isolated`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    /// With [`Run::Running`]: the guest must not run for now, and its start does not end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inactive: Option<Inactive>,
    /// The agent suspends the VM when it has been idle for this many milliseconds, and wakes it when a packet
    /// or a request needs the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_suspend_ms: Option<u64>,
    /// Another host keeps a copy of its disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<VmStandby>,
}

impl VmPlan {
    /// Whether the nics of a copy from [`Self::with_outbound`] have rules.
    pub fn has_outbound(&self) -> bool {
        self.nics().any(|nic| !nic.spec.outbound.is_open())
    }

    /// Whether it must not run without a lease.
    pub fn freezes(&self) -> bool {
        self.on_lease_end == OnLeaseEnd::Freeze || self.standby.is_some()
    }

    /// All its nics, in the order of the bus.
    pub fn nics(&self) -> impl Iterator<Item = &NicPlan> {
        self.nic.iter().chain(&self.more_nics)
    }

    /// Whether it has shares or shared volumes. Such a VM always boots, and cannot be forked.
    pub fn needs_virtiofsd(&self) -> bool {
        !self.shares.is_empty() || self.mounts.iter().any(|mount| mount.shared)
    }

    /// The content that the VM needs.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        [self.kernel, self.initramfs, self.image].into_iter().chain(self.module_image)
    }
}

/// How a VM is kept from running without ending its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Inactive {
    /// Its vCPUs are paused.
    Paused,
    /// Its memory is on disk, and it has no VMM.
    Suspended,
}

/// Limits for the disk and network traffic of a VM. What is absent is not limited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsPlan {
    /// Bytes per second of each disk, reads and writes together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bps: Option<u64>,
    /// Reads and writes per second of each disk, together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_iops: Option<u64>,
    /// Bytes per second of each nic, in each direction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nic_bps: Option<u64>,
}

impl LimitsPlan {
    /// Whether nothing is limited.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Where a fork comes from. Its volume is a copy of the parent's, from the same moment as the memory.
/// Processors, memory, image and the number of nics are the same as the parent's.
///
/// A VM can also go back to a suspended fork of itself, with memory and disk: plan it in a newer placement
/// (`epoch`) with a new start, `has_volume` false, and the `fork` of the suspended VM. That VM stays as it
/// is, and the disk of the older placement becomes a kept disk.
///
/// The snapshot of a fork also has copies of the named volumes that the parent mounts. To go back
/// to it, the VM mounts new volumes that are made from them (`NamedVolumePlan::saved`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForkPlan {
    /// The parent VM. It runs on this node, and its guest is ready.
    pub of: VmId,
    /// The start of the parent that is forked. A later start does not have the memory of this one.
    pub start: Start,
    /// The snapshot, which is taken when the first fork needs it. All forks that name the same snapshot
    /// continue from the same moment.
    pub snapshot: VmId,
}

/// What happens to a VM when the lease of its host ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnLeaseEnd {
    /// It keeps running. The cluster does not start it elsewhere.
    #[default]
    RunOn,
    /// It is frozen until the lease is renewed, because the cluster may have started it elsewhere.
    Freeze,
}

impl OnLeaseEnd {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Whether a VM must run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Run {
    /// Run, unless this start has already ended by itself.
    Running,
    /// Stop gracefully: ask the guest, and end the VM after `grace_ms`.
    Stopped {
        /// Time for the guest to stop, in milliseconds.
        grace_ms: u64,
    },
}

/// Domain and resolver settings that a user has given a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DomainsPlan {
    /// Domain of the host name, or empty.
    pub domainname: String,
    /// What replaces `HostPlan::name_options`.
    pub name_options: NameOptions,
    /// Further addresses of the names in [`VmPlan::hosts`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub more_hosts: BTreeMap<String, Vec<IpAddr>>,
}

/// A nic and its configuration in the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NicPlan {
    /// What netd must create. Its network is in the plan.
    pub spec: NicSpec,
    /// Addresses with prefix length, as the guest configures them.
    pub addresses: Vec<(IpAddr, u8)>,
    /// Default gateways.
    pub gateways: Vec<IpAddr>,
}
