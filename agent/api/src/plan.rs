//! The desired state of a host. A plan is complete: the agent never has to ask for more.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use blixard_netd_api::{NetworkSpec, NicSpec};
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::health::HealthCheck;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::outbound::{Outbound, Rule};
use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::moves::MovesPlan;
use crate::storage::StoragePlan;

/// Maximum number of VMs in a plan.
pub const VMS_MAX: usize = 10_000;
/// Smallest volume in bytes: below this an ext4 file system with a journal has no room for files.
pub const VOLUME_BYTES_MIN: u64 = 16 << 20;
/// Maximum number of named volumes in a plan.
pub const VOLUMES_MAX: usize = 10_000;
/// Maximum number of named volumes that one VM mounts: a VMM has 16 disks, of which up to three are its own.
pub const MOUNTS_MAX: usize = 13;
/// The bits of a named volume's id that make its serial number in the guest: the last 20 characters.
pub const SERIAL_BITS: u128 = (1 << 100) - 1;
/// Longest path of a mount in bytes.
pub const MOUNT_PATH_MAX: usize = 1024;
/// Largest volume in bytes (16 TiB: ext4 with 4 KiB blocks).
pub const VOLUME_BYTES_MAX: u64 = 16 << 40;

/// Version number of a host's plan, increased with every change. The agent refuses a plan with a lower one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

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
    /// The cluster that this plan comes from: a random or otherwise unique number that never changes. An agent
    /// that has VMs of another cluster refuses the plan.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cluster: u64,
    /// VMs and named volumes that a user removed: their volumes are deleted. Nothing else in a plan deletes a
    /// named volume or the volume of a VM that has run. If such a VM or volume left this host earlier and was
    /// kept then, this list does not delete the kept volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<VmId>,
    /// The projects of the ids in `removed`. The agent keeps a disk of another project with such an id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_projects: BTreeMap<VmId, String>,
    /// VMs that a user removed, and whose volumes are to be kept. `removed` does not list them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keep: BTreeMap<VmId, KeepPlan>,
    /// This host has leases: its VMs may be started elsewhere when a lease ends. An agent without a lease
    /// waits for one before it starts such VMs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leased: bool,
    /// When the cluster was last restored, in milliseconds of Unix time; 0 if it never was. The agent only
    /// stores it for [`Request::StoredPlan`](crate::Request::StoredPlan).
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
    /// Named volumes that must exist on this host. One that is no longer listed becomes a kept volume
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
    pub outbound: BTreeMap<String, Vec<Rule>>,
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
    pub project: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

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
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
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
    pub volume: VolumePlan,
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
    /// Named volumes that the guest mounts, at most [`MOUNTS_MAX`]. A start waits while one of them is being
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
    /// See [`Outbound::isolated`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    /// With [`Run::Running`]: the guest must not run for now, and its start does not end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inactive: Option<Inactive>,
    /// The agent suspends the VM when it has been idle for this many milliseconds, and wakes it when a packet
    /// or a request needs the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_suspend_ms: Option<u64>,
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

    /// Whether the nics of such a copy have rules.
    pub fn has_outbound(&self) -> bool {
        self.nics().any(|nic| !nic.spec.outbound.is_open())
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

/// Where a fork comes from. Its volume is a copy of the parent's, from the same moment as the memory.
/// Processors, memory, image and the number of nics are the same as the parent's.
///
/// A VM can also go back to a suspended fork of itself, with memory and disk: plan it in a newer placement
/// (`epoch`) with a new start, `has_volume` false, and the `fork` of the suspended VM. That VM stays as it
/// is, and the disk of the older placement becomes a kept volume.
///
/// The snapshot of a fork also has copies of the named volumes that the parent mounts. To go back
/// to it, the VM mounts new volumes that are made from them ([`NamedVolumePlan::saved`]).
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

/// A volume that belongs to one VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumePlan {
    /// Size in bytes, a multiple of 1 MiB, [`VOLUME_BYTES_MIN`] to [`VOLUME_BYTES_MAX`]. A volume that is
    /// smaller grows, also while its VM runs. None ever shrinks.
    pub size_bytes: u64,
}

/// A named volume: a disk with an ext4 file system that belongs to no VM and outlives those that mount it.
///
/// Unless it is shared, VMs either all mount it read-only, or one of them writes to it. The agent and the
/// kernel enforce this whatever the plan says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedVolumePlan {
    /// Identity, which no VM and no other volume has.
    pub id: VmId,
    /// Name for messages. It may change.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its project, as in [`VmPlan::project`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// Size in bytes, as in [`VolumePlan`]. A volume that is smaller grows, also while a VM has it mounted. A
    /// copy of a larger volume stays larger.
    pub size_bytes: u64,
    /// The named or kept volume, or the VM with the disk, that this one is a copy of. Its original is on this
    /// host. It is copied once, when this volume does not exist yet. Absent: a new volume is empty.
    ///
    /// The agent has a running guest write everything to its disks before they are copied. The VM keeps
    /// running and is paused for a moment. For programs, the copy is like the disk after a power failure. New
    /// volumes of one plan that are copies of different disks of one VM are from the same moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<VmId>,
    /// The content comes with [`Request::ImportVolume`](crate::Request::ImportVolume). Until then the volume
    /// does not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub import: bool,
    /// The volume was reported to exist. If it is missing, it is lost, and the agent does not create it
    /// again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exists: bool,
    /// It is created from this copy in a snapshot. The guest of the snapshot knows the disk by its serial
    /// number, so `id` has the same [`SERIAL_BITS`] as the id of the volume that was copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<SavedPlan>,
    /// The host mounts it for several VMs. This has an effect only on a new volume that is empty, or a copy
    /// of a shared one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// The copy of a named volume in a snapshot with memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedPlan {
    /// See [`ForkPlan::snapshot`].
    pub snapshot: VmId,
    /// Index of the volume in the [`VmPlan::mounts`] of the parent.
    pub mount: usize,
}

/// A named volume that a guest mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MountPlan {
    /// The volume. [`HostPlan::volumes`] lists it. A VM mounts it once.
    pub volume: VmId,
    /// Absolute path in the guest, without `.` and `..`. A folder that does not exist is created. A new,
    /// empty volume gets content, owner and mode of the folder that the image has there.
    ///
    /// With `/` the writable layer over the image is on this volume instead of the VM's own disk, which is
    /// then not used. So another VM with the same image can continue with it.
    pub path: String,
    /// The guest cannot write to it. Not possible for `/`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The volume is a copy for this VM alone. Its disk is writable even if the mount is read-only, so that
    /// the guest can replay the journal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// The volume is shared, so the guest gets a file system instead of a disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// A folder or file of a share that a guest mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharePlan {
    /// Name of the share. The start fails unless the host offers it to the VM's project.
    pub share: String,
    /// Relative path in the share; empty for all of it.
    pub subpath: String,
    /// Absolute path in the guest.
    pub path: String,
    /// The guest cannot write to it.
    pub read_only: bool,
}

/// Domain and resolver settings that a user has given a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DomainsPlan {
    /// Domain of the host name, or empty.
    pub domainname: String,
    /// What replaces [`HostPlan::name_options`].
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
