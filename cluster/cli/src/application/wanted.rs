//! What a file asks for, whatever its format: the VMs of one application with their networks, volumes and
//! quota.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

pub use blixard_api::application::APP_LABEL as APP;
use blixard_api::attachments::Attachments;
use blixard_api::job::JobSettings;
use blixard_api::project::Quota;
use blixard_api::vm::{VmSpec, VmView};
use serde::{Deserialize, Serialize};

use crate::local::folder::Folder;

/// Label with the name of the service in the file.
pub const SERVICE: &str = "blixard.service";
/// Label with the digest of the files that were copied into the VM.
pub const FILES: &str = "blixard.files";
/// Label with the highest [`Service::data_on_disk`] that a VM has had. Older versions did not set it, so a VM
/// without it may have any data.
pub const DATA: &str = "blixard.data";

/// Data that a service has on the VM's own disk. If it has both kinds, the later one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskData {
    /// Data that `--volumes` deletes, such as an anonymous volume.
    Volume,
    /// The writable copy of a folder of this computer.
    Folder,
}

impl DiskData {
    /// The value of the label [`DATA`].
    pub fn word(data: Option<Self>) -> &'static str {
        match data {
            None => "none",
            Some(Self::Volume) => "volume",
            Some(Self::Folder) => "folder",
        }
    }

    /// The data that the label [`DATA`] of a VM names.
    pub fn of(vm: &VmView) -> Option<Self> {
        match vm.spec.labels.get(DATA)?.as_str() {
            "none" => None,
            "volume" => Some(Self::Volume),
            _ => Some(Self::Folder),
        }
    }
}

/// The wanted state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// Name of the application.
    pub name: String,
    /// Its services. Each comes after those that it depends on.
    pub services: Vec<Service>,
    /// Its jobs. Each has the name of the job in place of a VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<Service>,
    /// Names of services whose profile is not asked for. Their VMs stay as they are.
    #[serde(skip)]
    pub inactive: Vec<String>,
    /// [`Service::stop_grace_seconds`] of the services whose profile is not asked for, by name.
    #[serde(skip)]
    pub inactive_grace: HashMap<String, u32>,
    /// [`Service::data_on_disk`] of the services whose profile is not asked for, by name.
    #[serde(skip)]
    pub inactive_data: HashMap<String, Option<DiskData>>,
    /// It comes from a revision without [`Service::data_on_disk`], so any service may have such data.
    #[serde(skip)]
    pub is_data_unknown: bool,
    /// The services that the command names. If there are none, it is about all.
    #[serde(skip)]
    pub named: Vec<String>,
    /// Networks to create.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Network>,
    /// Volumes that belong to the application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    /// Those of the volumes that no VM or job mounts. The cluster creates the others with their first VM.
    #[serde(skip)]
    pub unmounted: Vec<Volume>,
    /// Quota of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quota>,
    /// All VMs have to be on one node, because they find each other in a network.
    #[serde(skip)]
    pub together: bool,
    /// How to build the images of a compose file.
    #[serde(skip)]
    pub recipe: Recipe,
    /// What was left out, or is done in another way.
    #[serde(skip)]
    pub warnings: Vec<String>,
}

/// One or more VMs with the same configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Name, by which other VMs of the network find its VMs.
    pub name: String,
    /// Names of its VMs.
    pub vms: Vec<String>,
    /// Their specification.
    pub spec: VmSpec,
    /// Their ports, names and volumes.
    pub attachments: Attachments,
    /// Files of this computer that they get a copy of.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<Files>,
    /// The same, after their paths have been found.
    #[serde(skip)]
    pub folders: Vec<Folder>,
    /// It has a writable folder of this computer or an anonymous volume. Both are on the VM's own disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_on_disk: Option<DiskData>,
    /// Files with variables, and whether each has to exist.
    #[serde(skip)]
    pub env_files: Vec<(PathBuf, bool)>,
    /// When it runs, if it is a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobSettings>,
    /// What has to be reached first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<After>,
    /// Seconds that its guests get to shut down, if the file says it. It is not stored with a VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace_seconds: Option<u32>,
    /// Its image can be built.
    #[serde(skip)]
    pub builds: bool,
    /// What precedes the numbers of its VMs. Absent: its only VM has a name without a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub series: Option<String>,
    /// Where it is in the file.
    #[serde(skip)]
    pub line: usize,
}

/// A file or folder of this computer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Files {
    /// Path on this computer, relative to the file.
    pub from: String,
    /// Absolute path in the VM.
    pub to: String,
    /// The guest cannot write to it.
    pub read_only: bool,
}

/// A service that another one waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct After {
    /// Its name.
    pub service: String,
    /// What it has to reach.
    pub until: Until,
}

/// What a service has to reach before another one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Until {
    /// Its guests are ready.
    Ready,
    /// Its health checks have succeeded.
    Healthy,
    /// Its work has ended with exit code 0.
    Completed,
}

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Name.
    pub name: String,
    /// Subnet. Absent: a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// Whether names also resolve to IPv6 addresses. Like the subnet, it applies only to a new network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_names: Option<bool>,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Name.
    pub name: String,
    /// Smallest size in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_mib: Option<u64>,
}

impl Service {
    /// Gives the service this number of VMs.
    ///
    /// # Errors
    /// Its VM has a name without a number.
    pub fn scale(&mut self, count: u32) -> Result<(), String> {
        let Some(series) = &self.series else {
            return Err(format!(
                "the only VM of {} has a name of its own; the file needs `replicas`",
                self.name
            ));
        };
        self.vms = (1..=count).map(|number| format!("{series}{number}")).collect();
        Ok(())
    }
}

impl Wanted {
    /// The label [`DATA`] for a VM of a service, which is either `old` or a new one.
    pub fn data_label(&self, service: &Service, old: Option<&VmView>) -> Option<(String, String)> {
        let data = service.data_on_disk.max(old.and_then(DiskData::of));
        let has_no_record = old.is_some_and(|vm| !vm.spec.labels.contains_key(DATA));
        let is_unknown = has_no_record || (data.is_none() && self.is_data_unknown);
        (!is_unknown).then(|| (DATA.into(), DiskData::word(data).into()))
    }

    /// Seconds that the guest of a VM gets to shut down, if the file says it.
    pub fn stop_grace_seconds(&self, vm: &VmView) -> Option<u32> {
        let name = vm.spec.labels.get(SERVICE);
        let is_its = |service: &&Service| Some(&service.name) == name || service.vms.contains(&vm.name);
        match self.services.iter().find(is_its) {
            Some(service) => service.stop_grace_seconds,
            None => self.inactive_grace.get(name?).copied(),
        }
    }

    /// Leaves only these services and jobs, and the services that they depend on. The others stay as they
    /// are.
    ///
    /// # Errors
    /// One does not exist.
    pub fn select(&mut self, names: &[String]) -> Result<(), String> {
        let (jobs, others): (Vec<_>, Vec<_>) = std::mem::take(&mut self.jobs)
            .into_iter()
            .partition(|job| names.is_empty() || names.contains(&job.name));
        self.jobs = jobs;
        self.inactive.extend(others.into_iter().map(|job| job.name));
        let is_job = |name: &String| self.jobs.iter().any(|job| job.name == *name);
        self.check_names(&names.iter().filter(|name| !is_job(name)).cloned().collect::<Vec<_>>())?;
        let mut chosen: HashSet<String> = names.iter().cloned().collect();
        // A service comes after those that it depends on.
        for service in self.services.iter().rev().filter(|_| !names.is_empty()) {
            if chosen.contains(&service.name) {
                chosen.extend(service.after.iter().map(|after| after.service.clone()));
            }
        }
        let is_chosen = |service: &Service| names.is_empty() || chosen.contains(&service.name);
        let (services, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.services).into_iter().partition(is_chosen);
        self.services = services;
        self.named = names.to_vec();
        self.inactive.extend(others.into_iter().map(|service| service.name));
        Ok(())
    }

    /// Checks that there are services with these names.
    ///
    /// # Errors
    /// One does not exist, or is a job.
    pub fn check_names(&self, names: &[String]) -> Result<(), String> {
        let known: Vec<&str> = self.services.iter().map(|service| service.name.as_str()).collect();
        match names.iter().find(|name| !known.contains(&name.as_str())) {
            Some(name) if self.jobs.iter().any(|job| job.name == *name) => {
                Err(format!("{name:?} is a job, which has VMs only while it runs: blixard job ls"))
            }
            Some(name) => Err(format!("there is no service {name:?}; there are {}", known.join(", "))),
            None => Ok(()),
        }
    }
}

/// What such a program needs to find the services of a compose file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recipe {
    /// The compose files.
    pub files: Vec<PathBuf>,
    /// File with variables, if the user named one.
    pub env_file: Option<PathBuf>,
    /// Profiles that take part.
    pub profiles: Vec<String>,
}
