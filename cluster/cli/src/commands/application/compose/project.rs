//! The files of a compose command, their services, and the VMs that belong to each.

use std::collections::HashMap;
use std::path::PathBuf;

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{ONE_OFF, SERVICE};
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_manifest::error::ManifestError;
use blixard_manifest::fields::truth;
use blixard_manifest::load::{Choice, Loaded, compose_model, load};
use blixard_manifest::model::project::Model;
use blixard_manifest::names::plain;
use blixard_manifest::outline;
use blixard_manifest::tree::Node;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::exit::runs;
use blixard_workflow::survey;
use clap::Args;

use crate::commands::application::namesakes;
use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::rollout::history;

/// The option that removes VMs that are not in the file.
pub const PRUNE: &str = "--remove-orphans";

/// The options that choose the files.
#[derive(Debug, Args)]
pub struct Files {
    /// Compose file; later ones override earlier ones [default: compose.yaml or docker-compose.yml,
    /// here or in a folder above, with compose.override.yaml]
    ///
    /// The variable `COMPOSE_FILE` works too.
    #[arg(short, long, value_name = "FILE")]
    pub file: Vec<PathBuf>,
    /// Name of the application, also as -p NAME [default: the name in the file, or of its folder]
    ///
    /// -p has this meaning only between `compose` and its command. The variable `COMPOSE_PROJECT_NAME` works
    /// too.
    #[arg(long, value_name = "NAME")]
    pub project_name: Option<String>,
    /// Folder that relative paths start from [default: that of the first file]
    #[arg(long, value_name = "DIR")]
    project_directory: Option<PathBuf>,
    /// Include the services of this profile
    ///
    /// The variable `COMPOSE_PROFILES` works too. Can be repeated.
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// File with variables; later ones override earlier ones [default: .env beside the compose file]
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

/// Services by name.
#[derive(Debug, Default, Args)]
pub struct ServiceArgs {
    /// Names of services [default: all]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

impl Files {
    /// What the user has chosen. The profiles of the named `services` take part.
    pub fn choice(&self, services: &[String]) -> Choice {
        Choice {
            name: self.project_name.clone(),
            profiles: self.profile.clone(),
            env_files: self.env_file.clone(),
            project_directory: self.project_directory.clone(),
            services: services.to_vec(),
            extra: None,
        }
    }

    /// Reads the files.
    pub fn read(&self, services: &[String]) -> Result<Project, CliError> {
        Ok(load(&self.file, &self.choice(services))?.into())
    }

    /// Reads the files, for a command that needs only their images.
    pub fn images(&self, services: &[String]) -> Result<Project, CliError> {
        Ok(outline::with_images(&self.file, &self.choice(services))?.into())
    }

    /// Reads the files and lists the VMs, for a command that creates nothing.
    pub async fn existing(&self, context: &Context, services: &[String]) -> Result<Project, CliError> {
        let mut project = match load(&self.file, &self.choice(services)) {
            Ok(loaded) => Project::from(loaded),
            Err(error) => self.despite(context, services, error).await?.into(),
        };
        project.wanted.check_names(services).map_err(no_service)?;
        project.vms = survey::vms(&context.client, &context.project, &project.wanted.name).await?;
        namesakes::check(&project.wanted, &project.vms, [])?;
        Ok(project)
    }

    /// The application of files that have this error.
    async fn despite(
        &self,
        context: &Context,
        services: &[String],
        error: ManifestError,
    ) -> Result<Loaded, CliError> {
        if let Some(wanted) = self.applied(context).await {
            context.note(&format!("Using {} as it was applied, because: {error}", wanted.name));
            return Ok(Loaded { wanted, base: ".".into(), model: None });
        }
        let note = format!("Using only the services and volumes of the file, because: {error}");
        Ok(outline::for_existing(&self.file, &self.choice(services), error)
            .inspect(|_| context.note(&note))?)
    }

    /// What the cluster keeps. Users must be able to stop an application whose file is gone or refused.
    async fn applied(&self, context: &Context) -> Option<Wanted> {
        let (name, given) = match compose_model(&self.file, &self.choice(&[])) {
            Ok(model) => (model.application, model.name),
            Err(_) => {
                self.project_name.clone().filter(|_| self.file.is_empty()).map(|name| (plain(&name), name))?
            }
        };
        let wanted = Wanted::restored(history::newest(context, &name).await.ok()?);
        Some(Wanted { compose_name: Some(given), ..wanted })
    }
}

/// An application as a command sees it.
pub struct Project {
    pub wanted: Wanted,
    /// Absent for a file in Blixard's own format.
    pub model: Option<Model>,
    /// Its VMs, if it comes from [`Files::existing`].
    pub vms: Vec<VmView>,
    base: PathBuf,
}

impl From<Loaded> for Project {
    fn from(Loaded { wanted, base, model }: Loaded) -> Self {
        Self { wanted, model, vms: vec![], base }
    }
}

impl Project {
    /// Lets each replica show the ports of the service in front of it.
    pub async fn with_common_ports(mut self, context: &Context) -> Result<Self, CliError> {
        let own = [format!("{APP_LABEL}={}", self.wanted.name)];
        let services =
            match context.client.call(endpoint::ListServices.at([&context.project]).labelled(&own)).await {
                Err(error) if error.status() == Some(403) => vec![],
                other => other?.items,
            };
        for service in services {
            let name = service.spec.labels.get(SERVICE);
            for vm in self.vms.iter_mut().filter(|vm| vm.spec.labels.get(SERVICE) == name) {
                vm.attachments.ports.extend_from_slice(&service.spec.ports);
            }
        }
        Ok(self)
    }

    /// Leaves only the named services, or all.
    pub fn select(&mut self, named: &[String], with_dependencies: bool) -> Result<(), CliError> {
        for service in self.wanted.services.iter_mut().filter(|_| !with_dependencies && !named.is_empty()) {
            service.after.retain(|after| named.contains(&after.service));
        }
        self.wanted.select(named).map_err(no_service)
    }

    /// Reads the local files that the services name.
    pub fn complete(&mut self) -> Result<(), CliError> {
        let (wanted, base, model) = (std::mem::take(&mut self.wanted), self.base.clone(), self.model.clone());
        self.wanted = Loaded { wanted, base, model }.complete()?;
        Ok(())
    }

    /// A field of a service that only commands read.
    pub fn field(&self, service: &str, path: &[&str]) -> Option<&Node> {
        let service = self.model.as_ref()?.active.iter().find(|entry| entry.key == service)?;
        path.iter().try_fold(&service.node, |node, key| node.get(key))
    }

    /// Such a field that is true or false.
    pub fn flag(&self, service: &str, path: &[&str]) -> Option<bool> {
        truth(self.field(service, path)?, service).ok()
    }

    /// The named services, and those that depend on them where `follows(dependent, dependency)` holds.
    pub fn with_dependents(&self, named: &[String], follows: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let mut all = named.to_vec();
        // A service comes after those that it depends on.
        for service in &self.wanted.services {
            if service.after.iter().any(|it| all.contains(&it.service) && follows(&service.name, &it.service))
            {
                all.push(service.name.clone());
            }
        }
        all
    }

    /// See [`vms_of`].
    pub fn vms_of(&self, named: &[String]) -> Vec<&VmView> {
        vms_of(&self.wanted, &self.vms, named)
    }

    /// The same with the VMs of `compose run`.
    pub fn with_one_offs(&self, named: &[String]) -> Vec<&VmView> {
        let is_named = |vm: &&VmView| {
            vm.spec.labels.get(ONE_OFF).is_some_and(|of| named.is_empty() || named.contains(of))
        };
        self.vms_of(named).into_iter().chain(self.vms.iter().filter(is_named)).collect()
    }

    /// The VM of a service with this number, or else the first one that runs.
    pub fn replica(&self, service: &String, index: Option<u32>) -> Result<&VmView, CliError> {
        let named = std::slice::from_ref(service);
        let mut vms = self.vms_of(named).into_iter();
        let Some(index) = index else {
            return vms.min_by_key(|vm| !runs(vm)).ok_or_else(|| no_vms(&self.wanted, named));
        };
        let series =
            self.wanted.services.iter().find(|it| it.name == *service).and_then(|it| it.series.as_ref());
        let found = vms.find(|vm| series.map_or(index == 1, |series| vm.name == format!("{series}{index}")));
        found.ok_or_else(|| CliError::Vm {
            message: format!("{service} has no VM with the number {index}"),
            suggestion: format!("blixard compose ps -a {service}"),
            code: code::NOT_FOUND,
        })
    }

    /// The services with the VMs that exist, instead of those that the file asks for.
    pub fn as_created(&self) -> Wanted {
        let mut names = HashMap::<&str, Vec<String>>::new();
        for vm in self.vms_of(&[]) {
            names.entry(service_of(vm)).or_default().push(vm.name.clone());
        }
        let mut wanted = self.wanted.clone();
        for service in &mut wanted.services {
            service.vms = names.remove(service.name.as_str()).unwrap_or_default();
        }
        wanted
    }
}

/// The VMs of the named services, or of all, in the order of their dependencies and numbers.
pub fn vms_of<'a>(wanted: &Wanted, all: &'a [VmView], named: &[String]) -> Vec<&'a VmView> {
    let chosen = wanted.services.iter().filter(|service| named.is_empty() || named.contains(&service.name));
    let places: HashMap<&str, usize> = chosen.map(|service| service.name.as_str()).zip(0..).collect();
    let mut vms: Vec<_> = all.iter().filter(|vm| places.contains_key(service_of(vm))).collect();
    vms.sort_by_key(|&vm| (places.get(service_of(vm)), vm.name.len(), &vm.name));
    vms
}

/// The service of a VM. Each VM of `compose run` is a service of its own.
pub fn service_of(vm: &VmView) -> &str {
    vm.spec.labels.get(SERVICE).map_or("", String::as_str)
}

/// The service of the file that a VM has its configuration from.
pub fn origin_of(vm: &VmView) -> &str {
    vm.spec.labels.get(ONE_OFF).map_or_else(|| service_of(vm), String::as_str)
}

pub fn no_service(message: String) -> CliError {
    CliError::Usage { message, suggestion: "blixard compose config --services".into() }
}

pub fn no_vms(wanted: &Wanted, named: &[String]) -> CliError {
    let owner = if named.is_empty() { wanted.name.clone() } else { named.join(", ") };
    CliError::Vm {
        message: format!("there are no VMs of {owner}"),
        suggestion: "blixard compose up -d; blixard compose ps -a".into(),
        code: code::NOT_FOUND,
    }
}
