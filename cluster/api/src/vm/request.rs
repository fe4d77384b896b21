//! What users ask for.

use std::collections::BTreeMap;

use blixard_vmm_api::VmId;
use blixard_vmm_api::process::ProcessSettings;
use serde::{Deserialize, Serialize};

use crate::attachments::Attachments;
use crate::expiry::{AutoRemove, Expiry};
use crate::health::HealthSpec;
use crate::outbound::ForkOutbound;
use crate::placement::{Placement, Restart};
use crate::sizes::{Sizes, Unstated};
use crate::tolerant::{UnknownName, open_enum};

/// Body of a create request. Repeating it with the same id and spec has no further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateVm {
    /// Id, chosen by the client.
    pub id: VmId,
    /// Name, unique in its project. Absent: `vm-` and the last 8 characters of the id.
    #[serde(default)]
    pub name: Option<String>,
    /// The wanted configuration.
    pub spec: VmSpec,
    /// Ports, names and volumes.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// For the client: the user has chosen `on_node_loss`. Otherwise `restart` leaves the choice to the node.
    #[serde(skip)]
    pub chose_node_loss: bool,
}

/// Body of a fork request. Repeating it with the same id has no further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ForkVm {
    /// Id of the new VM, chosen by the client.
    pub id: VmId,
    /// Name of the new VM, unique in the project. Absent: `vm-` and the last 8 characters of the id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// An earlier fork of the same VM. The new VM continues from the same snapshot as that fork. Absent: a
    /// new snapshot is made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub with: Option<VmId>,
    /// The new VM waits on disk until it is started. Others can be forked from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
    /// The expiry of the new VM. Absent: it has none, even if the parent has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry: Option<Expiry>,
    /// The annotations of the new VM. Absent: those of the parent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<BTreeMap<String, String>>,
    /// The outbound rules of the new VM. They need the action `vm:update`. Absent: those of the parent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outbound: Option<ForkOutbound>,
    /// The new VM is isolated, even if its parent is not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    /// The new VM waits if its node is lost, even if its parent would start elsewhere with an empty disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits_for_node: bool,
    /// Refuse if the node of the parent has no room. Otherwise the new VM then goes to another node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stay: bool,
}

impl ForkVm {
    /// The request for a running fork with a new snapshot.
    pub fn new(id: VmId, name: Option<String>) -> Self {
        Self {
            id,
            name,
            with: None,
            suspended: false,
            expiry: None,
            annotations: None,
            outbound: None,
            isolated: false,
            waits_for_node: false,
            stay: false,
        }
    }
}

/// Body of a request that has a VM continue from a snapshot with its memory. The VM must be stopped. The disk
/// that it had becomes a kept volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreVm {
    /// Name or id of the snapshot: a suspended fork of the VM ([`ForkVm::suspended`]). It stays as it is.
    pub snapshot: String,
}

/// The wanted configuration of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmSpec {
    /// Name or digest of an image of the cluster.
    pub image: String,
    /// Name of a kernel of the cluster. Absent: that of the image, or else `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// Number of vCPUs, 1 to 32. Absent: the project's default, or 1.
    #[serde(default = "vcpus_default")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 32))]
    pub vcpus: u8,
    /// Memory in MiB, from 32 to what the node has. Absent: the project's default, or 256.
    #[serde(default = "memory_default")]
    #[cfg_attr(feature = "openapi", schema(minimum = 32, maximum = 1048576))]
    pub memory_mib: u32,
    /// Size of the VM's writable disk in MiB, 16 to 16,777,216. Absent: the project's default, or 1,024.
    #[serde(default = "disk_default")]
    #[cfg_attr(feature = "openapi", schema(minimum = 16, maximum = 16777216))]
    pub disk_mib: u64,
    /// Name of the storage that has the VM's disk. A request for a new VM or job may also say `local`, and
    /// gets the project's default without it. Absent in a response: the disk is on the VM's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// Another host keeps a copy of all its disks. If its host is lost, it boots from that copy and has lost
    /// at most so many milliseconds of writes: 3,000 to 3,600,000. A request may also say 0 for no copy. A
    /// new VM gets the project's default without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 3600000))]
    pub standby_ms: Option<u64>,
    /// The defaults that the VM got for sizes that were not stated. If a request for a new VM or job leaves
    /// out a size, the node takes the default of the project and notes it here. With `disk_mib` here, the
    /// disk grows when it gets full.
    #[serde(default, skip_serializing_if = "Sizes::is_empty")]
    pub default_sizes: Sizes,
    /// For the client: the sizes that it leaves to the node.
    #[serde(skip)]
    pub unstated: Unstated,
    /// Replaces the image's entry point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's command (arguments of the entry point).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    /// Environment variables, added to those of the image.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Working directory, instead of the image's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// `user[:group]`, instead of the image's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Limits, privileges, kernel settings and stop signal of the workload.
    #[serde(default, skip_serializing_if = "is_default")]
    pub process: ProcessSettings,
    /// Name of the network, or `none`. Absent: `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Words added to the kernel's command line.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cmdline: String,
    /// Where the standard streams of the workload lead. Absent: `console`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stdio: Stdio,
    /// Boot a kernel for each start, instead of continuing from a template.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cold: bool,
    /// On a new disk, the workload waits until a client has copied files into the VM.
    #[serde(default, skip_serializing_if = "is_default")]
    pub awaits_files: bool,
    /// Data for an image with cloud-init.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cloud_init: CloudInit,
    /// Time that the guest has to shut down if a request names none, in milliseconds. Absent: 10 s, or 30 s
    /// for a drain or a preemption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub stop_grace_ms: Option<u64>,
    /// Labels for selection: at most 1,024, with up to 64 KiB together.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Any text for other tools: at most 1,024 entries, with up to 64 KiB together. Everybody who may read
    /// the VM sees it, and the guest does not.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Requirements for the node, and what happens when the node fails.
    #[serde(default, skip_serializing_if = "Placement::is_default")]
    pub placement: Placement,
    /// What happens when the VM ends although it should run.
    #[serde(default, skip_serializing_if = "Restart::is_default")]
    pub restart: Restart,
    /// The cluster removes the VM with its disk when it has ended or was stopped. This needs the right
    /// `vm:delete`, and excludes a restart policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_remove: Option<AutoRemove>,
    /// The cluster removes or suspends the VM after some time. A change of this field begins that time again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry: Option<Expiry>,
    /// Health check. Absent: that of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthSpec>,
    /// The fields that a response also shows in their older spelling. If a request has this list, removing
    /// either spelling turns the option off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrored: Vec<String>,
}

impl VmSpec {
    /// The specification of a request that names only the image.
    pub fn of_image(image: &str) -> Self {
        Self {
            image: image.to_owned(),
            kernel: None,
            vcpus: vcpus_default(),
            memory_mib: memory_default(),
            disk_mib: disk_default(),
            storage: None,
            standby_ms: None,
            default_sizes: Sizes::default(),
            unstated: Unstated::default(),
            entrypoint: None,
            command: None,
            env: BTreeMap::new(),
            cwd: None,
            user: None,
            process: ProcessSettings::default(),
            network: None,
            cmdline: String::new(),
            stdio: Stdio::default(),
            cold: false,
            awaits_files: false,
            cloud_init: CloudInit::default(),
            stop_grace_ms: None,
            auto_remove: None,
            expiry: None,
            mirrored: Vec::new(),
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
            placement: Placement::default(),
            restart: Restart::default(),
            health: None,
        }
    }

    /// Time that the guest has to shut down, in milliseconds. `requested` is the time in the request.
    pub fn grace_ms(&self, requested: Option<u64>) -> u64 {
        requested.or(self.stop_grace_ms).unwrap_or_else(grace_default)
    }
}

/// Where the standard streams of a workload lead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Stdio {
    /// The serial console is its terminal.
    #[default]
    Console,
    /// The host records the output. Standard input is empty.
    Recorded,
    /// A client also reads the output from its beginning.
    Followed,
    /// This client also provides standard input.
    Connected,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Stdio);

/// Data for cloud-init, which configures a cloud image at its first boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CloudInit {
    /// A script, or a text that begins with `#cloud-config`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_data: Option<String>,
    /// Public SSH keys for the default user, one per line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ssh_keys: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn vcpus_default() -> u8 {
    1
}

fn memory_default() -> u32 {
    256
}

fn disk_default() -> u64 {
    1024
}

/// Body of a start request; it may be empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StartVm {
    /// Boot the VM without its workload and its health check, to repair it or to copy files. Its disk is
    /// mounted as usual, and it accepts `exec`. This ends when the VM is stopped: the next start has the
    /// workload again. Refused while the VM runs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rescue: bool,
    /// Refuse if the VM is suspended and its node has no room. Otherwise it then goes to another node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stay: bool,
    /// Boot from the standby copy, even if that is behind. The writes that it lacks stay on the lost host.
    /// Refused unless that host is down. Also needs the action `vm:restore`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub from_standby: bool,
}

/// Body of a stop or restart request; it may be empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StopVm {
    /// Time that the guest has to shut down, in milliseconds. 0 ends the VM immediately. Absent:
    /// `stop_grace_ms` of the VM, or else 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub grace_ms: Option<u64>,
}

/// Default grace time of a stop request in milliseconds (as in Docker).
pub fn grace_default() -> u64 {
    10_000
}
