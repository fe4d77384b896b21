//! The wanted state of an application: its VMs and jobs with their networks, volumes and quota.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::VolumeId;
use crate::attachments::Attachments;
use crate::job::JobSettings;
use crate::labels::APP_LABEL;
use crate::placement::OnNodeLoss;
use crate::project::Quota;
use crate::service::Balancer;
use crate::vm::{VmSpec, VmView};
use crate::volume::CreateVolume;

/// Label with the name of a VM's service.
pub const SERVICE: &str = "blixard.service";
/// Label of a VM of `compose run`, with the name of the service that it was modelled on.
pub const ONE_OFF: &str = "blixard.one-off";
/// Label with the digest of the files that were copied into a VM.
pub const FILES: &str = "blixard.files";
/// The value of [`FILES`] while the workload waits for its files.
pub const FILES_AWAITED: &str = "awaited";
/// The value of [`FILES`] while it is unknown whether the workload has started.
pub const FILES_INCOMPLETE: &str = "incomplete";
/// Label with the highest [`DiskData`] that a VM has had. Not every stored VM has it. One without it
/// may have any data.
pub const DATA: &str = "blixard.data";
/// Label of a VM that has its writable folders and anonymous volumes on named volumes.
pub const DATA_APART: &str = "blixard.data-apart";

/// The wanted state of an application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApplicationSpec {
    /// Name of the application.
    pub name: String,
    /// Its services. Each comes after those that it depends on.
    pub services: Vec<ServiceSpec>,
    /// Its jobs. Each has the name of the job in place of a VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<ServiceSpec>,
    /// Networks to create.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkSpec>,
    /// Volumes that belong to the application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeSpec>,
    /// Quota of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quota>,
    /// Services and jobs that stay as they are, by name. Only the removal of the application affects them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub inactive: BTreeMap<String, InactiveService>,
    /// It comes from a compose file, so all its VMs have to reach each other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub together: bool,
    /// Any service may have data on its disks, whatever its `data_on_disk` says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub data_unknown: bool,
}

/// One or more VMs with the same configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceSpec {
    /// Name.
    pub name: String,
    /// Names of its VMs.
    pub vms: Vec<String>,
    /// Their specification.
    pub spec: VmSpec,
    /// Their ports, names and volumes.
    #[serde(default)]
    pub attachments: Attachments,
    /// Files that the client copies into each new VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<CopiedFiles>,
    /// The data that its VMs have on their own disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_on_disk: Option<DiskData>,
    /// A new image or configuration replaces its VMs. Their anonymous volumes, and each `VOLUME` of the
    /// image, are on the volume `VM.anonymous`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fresh_root: bool,
    /// When it runs, if it is a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobSettings>,
    /// What has to be reached first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<After>,
    /// Seconds that its guests get to shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace_seconds: Option<u32>,
    /// What precedes the numbers of its replicas. Absent: its only VM has a name without a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub series: Option<String>,
    /// What happens when the node of a VM is lost. Absent: existing VMs keep their setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_node_loss: Option<OnNodeLoss>,
    /// Its VMs get a service in each of their networks. Several VMs with a fixed port get one anyway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancer: Option<Balancer>,
}

/// What the cluster needs to know about a service that is not described in full.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InactiveService {
    /// The data that its VMs have on their own disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_on_disk: Option<DiskData>,
    /// Seconds that its guests get to shut down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_grace_seconds: Option<u32>,
    /// The names of the volumes that it mounts. They are kept on one node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// Data that a service has on the VM's own disk. If it has both kinds, the later one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum DiskData {
    /// Data that a removal with `volumes` deletes, such as an anonymous volume.
    Volume,
    /// The writable copy of a folder of the client.
    Folder,
}

/// A file or folder of the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CopiedFiles {
    /// Path on the client's computer, relative to the application file. Nodes never open it.
    pub from: String,
    /// Absolute path in the VM.
    pub to: String,
    /// The guest cannot write to it.
    pub read_only: bool,
}

/// A service that another one waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct After {
    /// Its name.
    pub service: String,
    /// What it has to reach.
    pub until: Until,
    /// The other one also starts if this service turns unhealthy or its work fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// What a service has to reach before another one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Until {
    /// Its guests are ready.
    Ready,
    /// Its health checks have succeeded.
    Healthy,
    /// Its work has ended with exit code 0.
    Completed,
}

/// A network of an application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkSpec {
    /// Name.
    pub name: String,
    /// Subnet. Absent: a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// Whether names also resolve to IPv6 addresses. Like the subnet, it applies only to a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_names: Option<bool>,
    /// Its VMs do not reach the outside through it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// The part of the subnet for VMs without a fixed address, such as `10.64.8.0/21`. Absent: all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_range: Option<String>,
}

/// A volume of an application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeSpec {
    /// Name.
    pub name: String,
    /// Smallest size in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_mib: Option<u64>,
    /// Name of its storage, or `local`. Absent: that of its first VM, or the default of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// The bound of its standby copy in milliseconds, or 0 for none. Absent: it keeps its setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_ms: Option<u64>,
    /// Several VMs can write to it. Like the labels, this applies only to a new volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// It stands for a folder of the client, so no removal of the application deletes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub folder: bool,
}

impl VolumeSpec {
    /// Whether it has settings that a volume does not get if it is created with its first VM.
    pub fn needs_request(&self) -> bool {
        self.shared || !self.labels.is_empty() || self.standby_ms.is_some()
    }

    /// The request that creates it for an application.
    pub fn request(&self, id: VolumeId, application: &str) -> CreateVolume {
        let Self { name, size_mib, storage, standby_ms, shared, mut labels, .. } = self.clone();
        labels.insert(APP_LABEL.into(), application.into());
        CreateVolume { size_mib, storage, standby_ms, shared, labels, ..CreateVolume::new(id, name) }
    }
}

impl ServiceSpec {
    /// A service without VMs.
    pub fn new(name: &str, spec: VmSpec) -> Self {
        Self {
            name: name.to_owned(),
            vms: vec![],
            spec,
            attachments: Attachments::default(),
            files: vec![],
            data_on_disk: None,
            fresh_root: false,
            job: None,
            after: vec![],
            stop_grace_seconds: None,
            series: None,
            on_node_loss: None,
            balancer: None,
        }
    }

    /// Whether its files are unpacked over those of the image, as for guests that cannot mount them.
    pub fn copies_in_place(&self) -> bool {
        !self.files.is_empty() && !self.attachments.awaits_copies()
    }

    /// Its entry for [`ApplicationSpec::inactive`].
    pub fn as_inactive(&self) -> (String, InactiveService) {
        let Self { data_on_disk, stop_grace_seconds, .. } = *self;
        let volumes = self.attachments.disks().into_iter().map(|mount| mount.volume).collect();
        (self.name.clone(), InactiveService { data_on_disk, stop_grace_seconds, volumes })
    }
}

impl ApplicationSpec {
    /// The service with this name.
    pub fn service(&self, name: &str) -> Option<&ServiceSpec> {
        self.services.iter().find(|service| service.name == name)
    }

    /// The names of the VMs of all services.
    pub fn vms(&self) -> impl Iterator<Item = &String> {
        self.services.iter().flat_map(|service| &service.vms)
    }

    /// Seconds that the guest of a VM gets to shut down, if its service says it.
    pub fn stop_grace_seconds(&self, vm: &VmView) -> Option<u32> {
        let name = vm.spec.labels.get(SERVICE);
        let is_its = |service: &&ServiceSpec| Some(&service.name) == name || service.vms.contains(&vm.name);
        match self.services.iter().find(is_its) {
            Some(service) => service.stop_grace_seconds,
            None => self.inactive.get(name?)?.stop_grace_seconds,
        }
    }

    /// Identifies this state.
    pub fn digest(&self) -> String {
        blixard_util::hex::of(&Sha256::digest(serde_json::to_vec(self).unwrap_or_default()))
    }
}
