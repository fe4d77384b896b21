//! What a file asks for, whatever its format: the wanted state, and what only this computer needs to know.

use std::collections::{BTreeMap, HashSet};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use blixard_api::application_spec::{ApplicationSpec, InactiveService, NetworkSpec, ServiceSpec, VolumeSpec};
use blixard_api::project::Quota;

use super::notes::Notes;
use crate::local::folder::Folder;

/// An [`ApplicationSpec`] whose services still refer to this computer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    pub name: String,
    pub services: Vec<Service>,
    pub jobs: Vec<Service>,
    pub networks: Vec<NetworkSpec>,
    pub volumes: Vec<VolumeSpec>,
    pub quota: Option<Quota>,
    pub inactive: BTreeMap<String, InactiveService>,
    pub together: bool,
    pub data_unknown: bool,
    /// How to build the images of a compose file.
    pub recipe: Recipe,
    /// What was left out, or is done in another way.
    pub warnings: Vec<String>,
    /// The source of the warnings about files.
    pub notes: Notes,
    /// The name of the compose project as the user wrote it.
    pub compose_name: Option<String>,
}

/// A service with what it needs from this computer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// What the cluster gets.
    pub base: ServiceSpec,
    /// Its files, after their paths have been found.
    pub folders: Vec<Folder>,
    /// Files with variables, and whether each has to exist.
    pub env_files: Vec<(PathBuf, bool)>,
    /// Its image can be built.
    pub builds: bool,
    /// Where it is in the file.
    pub line: usize,
}

impl From<ServiceSpec> for Service {
    fn from(base: ServiceSpec) -> Self {
        Self { base, folders: vec![], env_files: vec![], builds: false, line: 0 }
    }
}

impl Deref for Service {
    type Target = ServiceSpec;

    fn deref(&self) -> &ServiceSpec {
        &self.base
    }
}

impl DerefMut for Service {
    fn deref_mut(&mut self) -> &mut ServiceSpec {
        &mut self.base
    }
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
        let [services, jobs] = [services, jobs].map(|all| all.into_iter().map(Service::from).collect());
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
            notes: Notes::default(),
            compose_name: None,
        }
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
        let is_chosen = |service: &Service| names.is_empty() || chosen.contains(&service.name);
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
}
