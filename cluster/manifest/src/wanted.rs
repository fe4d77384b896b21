//! What a file asks for, whatever its format: the wanted state, and what only this computer needs to know.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use blixard_api::application_spec::{
    ApplicationSpec, CopiedFiles, DiskData, InactiveService, NetworkSpec, ServiceSpec, VolumeSpec,
};
use blixard_api::attachments::{Mount, Port};
use blixard_api::nic::Nic;
use blixard_api::project::Quota;

use super::build::Section;
use super::notes::Notes;
use super::tree::{Problem, problem};
use crate::local::folder::Folder;

/// Why a named volume of the type tmpfs is refused, and what helps.
pub const ONE_TMPFS_USER: &str = "a tmpfs volume can be mounted only once, because VMs share no memory; \
    leave out `driver_opts` for common files on a disk, or use `tmpfs` in the service for separate ones";

/// An [`ApplicationSpec`] whose services still refer to this computer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// See [`ApplicationSpec::name`].
    pub name: String,
    /// See [`ApplicationSpec::services`].
    pub services: Vec<ComposeService>,
    /// See [`ApplicationSpec::jobs`].
    pub jobs: Vec<ComposeService>,
    /// See [`ApplicationSpec::networks`].
    pub networks: Vec<NetworkSpec>,
    /// See [`ApplicationSpec::volumes`].
    pub volumes: Vec<VolumeSpec>,
    /// See [`ApplicationSpec::quota`].
    pub quota: Option<Quota>,
    /// See [`ApplicationSpec::inactive`].
    pub inactive: BTreeMap<String, InactiveService>,
    /// See [`ApplicationSpec::together`].
    pub together: bool,
    /// See [`ApplicationSpec::data_unknown`].
    pub data_unknown: bool,
    /// VMs that keep their disks also keep their copies of local files.
    pub keeps_files: bool,
    /// The folder that its paths start from, once its files are found. A stored application has none.
    pub base: Option<PathBuf>,
    /// The services of a compose file before any selection. They may share folders with the selected ones.
    pub declared: Vec<ComposeService>,
    /// How to build the images of a compose file.
    pub recipe: Recipe,
    /// What was left out, or is done in another way.
    pub warnings: Vec<String>,
    /// The source of the warnings about files.
    pub notes: Notes,
    /// The name of the compose project as the user wrote it.
    pub compose_name: Option<String>,
    /// Another name under which the application may exist, see `model::upgrade`.
    pub former_name: Option<String>,
}

/// An entry of `services` or `vms` in a file, with what it needs from this computer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComposeService {
    /// What the cluster gets.
    pub base: ServiceSpec,
    /// Its files, after their paths have been found.
    pub folders: Vec<Folder>,
    /// What else the file says about each of its `files`, by the path in the VM.
    pub details: BTreeMap<String, FileDetails>,
    /// The paths of named volumes with the option `copy`, which matters if they stand for folders.
    pub copied_volumes: Vec<String>,
    /// The services whose volumes it gets, and whether it only reads them.
    pub volumes_from: Vec<(String, bool)>,
    /// Where it mounts a named volume of the type tmpfs, which no second VM would see.
    pub tmpfs_volume: Option<String>,
    /// Lines with fields or mounts that it cannot have, and why. They prevent only that it is applied.
    pub refusals: Vec<(usize, String)>,
    /// Files with variables, and whether each has to exist.
    pub env_files: Vec<(PathBuf, bool)>,
    /// Its image can be built.
    pub builds: bool,
    /// What it gets while its application has to stay in one network.
    pub single_network: Option<SingleNetwork>,
    /// Where it is in the file.
    pub line: usize,
}

/// What the cluster does not store about a file or folder that a service gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileDetails {
    /// Where it is in the file.
    pub line: usize,
    /// Otherwise a missing source is an empty folder.
    pub must_exist: bool,
    /// It is always a read-only copy, such as a config.
    pub is_copy: bool,
    /// The file asks for a copy, also if the path could be shared.
    pub asks_copy: bool,
    /// Its name under `secrets` in a compose file. It becomes a secret of the project instead of a copy.
    pub secret: Option<String>,
    /// The volume of its copy is shared even if only one VM uses it.
    pub is_shared: bool,
    /// The content of a secret or config without a file.
    pub content: Option<String>,
    /// The owner of a secret or config.
    pub uid: Option<u32>,
    /// Its group.
    pub gid: Option<u32>,
    /// The permissions of a secret or config.
    pub mode: Option<u32>,
    /// The named volume whose `driver_opts` lead to this folder.
    pub volume: Option<Mount>,
}

/// The network settings of a service with one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SingleNetwork {
    /// Its only nic.
    pub nic: Nic,
    /// That network, unless it is external.
    pub own: Option<NetworkSpec>,
    /// Its name servers.
    pub dns: Vec<IpAddr>,
    /// Its published ports.
    pub ports: Vec<Port>,
}

impl From<ServiceSpec> for ComposeService {
    fn from(base: ServiceSpec) -> Self {
        Self {
            base,
            folders: vec![],
            details: BTreeMap::new(),
            copied_volumes: vec![],
            volumes_from: vec![],
            tmpfs_volume: None,
            refusals: vec![],
            env_files: vec![],
            builds: false,
            single_network: None,
            line: 0,
        }
    }
}

impl Deref for ComposeService {
    type Target = ServiceSpec;

    fn deref(&self) -> &ServiceSpec {
        &self.base
    }
}

impl DerefMut for ComposeService {
    fn deref_mut(&mut self) -> &mut ServiceSpec {
        &mut self.base
    }
}

impl ComposeService {
    /// Gives it a file or folder of this computer.
    pub fn add_files(&mut self, files: CopiedFiles, details: FileDetails) {
        if !files.read_only {
            self.data_on_disk = Some(DiskData::Folder);
        }
        self.details.insert(files.to.clone(), details);
        self.files.push(files);
    }

    /// The `files` that were read from a file, with their details.
    pub fn each_file(&self) -> impl Iterator<Item = (&CopiedFiles, &FileDetails)> {
        self.files.iter().filter_map(|files| Some((files, self.details.get(&files.to)?)))
    }

    /// Whether it mounts something at this path.
    pub fn mounts_at(&self, path: &str) -> bool {
        let all = &self.attachments;
        let mounts = all.mounts.iter().map(|it| &it.path).chain(all.tmpfs.iter().map(|it| &it.path));
        let mounts = mounts.chain(all.docker_sockets.iter().map(|it| &it.path));
        self.details.contains_key(path) || mounts.chain(&all.anonymous).any(|known| known == path)
    }

    /// Its refusals.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.refusals.iter().map(|(line, text)| problem(*line, text))
    }

    /// Mounts the chosen volumes instead of the folders in their `driver_opts`. Returns whether there is any.
    pub fn use_volumes_for_folders(&mut self, is_chosen: impl Fn(&str) -> bool) -> bool {
        let volumes = self.each_file().filter_map(|(_, details)| details.volume.clone());
        let chosen: Vec<Mount> = volumes.filter(|mount| is_chosen(&mount.volume)).collect();
        self.files.retain(|files| chosen.iter().all(|mount| mount.path != files.to));
        self.folders.retain(|folder| chosen.iter().all(|mount| mount.path != folder.to));
        self.attachments.mounts.extend_from_slice(&chosen);
        !chosen.is_empty()
    }

    /// Gives the service this number of VMs.
    ///
    /// # Errors
    /// Its VM has a name without a number, or a volume in its memory.
    pub fn scale(&mut self, count: u32) -> Result<(), String> {
        let Some(series) = &self.series else {
            return Err(format!(
                "the only VM of {} has a name of its own; the file needs `replicas`",
                self.name
            ));
        };
        if let Some(path) = self.tmpfs_volume.as_ref().filter(|_| count > 1) {
            return Err(format!("{path} of {}: {ONE_TMPFS_USER}", self.name));
        }
        self.vms = (1..=count).map(|number| format!("{series}{number}")).collect();
        Ok(())
    }
}

impl Wanted {
    /// A state that the cluster has kept, with warnings about it.
    pub fn restored((spec, warnings): (ApplicationSpec, Vec<String>)) -> Self {
        let ApplicationSpec {
            name,
            services,
            jobs,
            networks,
            volumes,
            quota,
            inactive,
            together,
            data_unknown,
        } = spec;
        let [services, jobs] =
            [services, jobs].map(|all| all.into_iter().map(ComposeService::from).collect());
        let recipe = Recipe::default();
        Self {
            name,
            services,
            jobs,
            networks,
            volumes,
            quota,
            inactive,
            together,
            data_unknown,
            recipe,
            warnings,
            keeps_files: false,
            base: None,
            declared: vec![],
            notes: Notes::default(),
            compose_name: None,
            former_name: None,
        }
    }

    /// The services that take part, and then the other declared ones.
    pub fn all_services(&self) -> impl Iterator<Item = &ComposeService> {
        self.services.iter().chain(self.declared.iter().filter(|it| self.inactive.contains_key(&it.name)))
    }

    /// What the cluster gets.
    pub fn spec(&self) -> ApplicationSpec {
        let Self { name, services, jobs, networks, volumes, quota, inactive, together, data_unknown, .. } =
            self.clone();
        let [services, jobs] =
            [services, jobs].map(|all| all.into_iter().map(|service| service.base).collect());
        ApplicationSpec { name, services, jobs, networks, volumes, quota, inactive, together, data_unknown }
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
        self.inactive.extend(others.into_iter().map(|job| job.as_inactive()));
        let is_job = |name: &String| self.jobs.iter().any(|job| job.name == *name);
        self.check_names(&names.iter().filter(|name| !is_job(name)).cloned().collect::<Vec<_>>())?;
        let mut chosen: HashSet<String> = names.iter().cloned().collect();
        // A service comes after those that it depends on.
        for service in self.services.iter().rev().filter(|_| !names.is_empty()) {
            if chosen.contains(&service.name) {
                chosen.extend(service.after.iter().map(|after| after.service.clone()));
            }
        }
        let is_chosen = |service: &ComposeService| names.is_empty() || chosen.contains(&service.name);
        let (services, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.services).into_iter().partition(is_chosen);
        self.services = services;
        self.inactive.extend(others.into_iter().map(|service| service.as_inactive()));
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
    /// Files with variables, if the user named any.
    pub env_files: Vec<PathBuf>,
    /// The folder that paths start from, if the user named one.
    pub project_directory: Option<PathBuf>,
    /// Profiles that take part.
    pub profiles: Vec<String>,
    /// An option or `COMPOSE_PROJECT_NAME` has named the project.
    pub has_chosen_name: bool,
    /// The section `build` of each service that has one, or why only Docker can carry it out.
    pub builds: BTreeMap<String, Result<Section, String>>,
}
