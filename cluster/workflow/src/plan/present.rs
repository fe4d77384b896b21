//! What exists of an application.

use std::collections::{BTreeSet, HashMap};

use blixard_api::application::Application;
use blixard_api::image::{ImageConfig, ImageView};
use blixard_api::job::JobView;
use blixard_api::network::NetworkView;
use blixard_api::project::Quota;
use blixard_api::reference::Reference;
use blixard_api::service::ServiceView;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;

/// What exists.
#[derive(Debug, Default)]
pub struct Present {
    /// What the cluster keeps of the application. Absent if the caller may not read it.
    pub application: Option<Application>,
    /// The VMs of the application, and those that it takes over.
    pub vms: Vec<VmView>,
    /// The services in front of its replicas.
    pub balancers: Vec<ServiceView>,
    /// The jobs of the project.
    pub jobs: Vec<JobView>,
    /// The names of the jobs that a rollback removes, unless its release has them too.
    pub released_jobs: BTreeSet<String>,
    /// The images that the project can use.
    pub images: Images,
    /// The networks of the project by name.
    pub networks: HashMap<String, NetworkView>,
    /// The volumes of the project by name.
    pub volumes: HashMap<String, NamedVolume>,
    /// Quota of the project.
    pub quota: Quota,
}

impl Present {
    /// See [`Application::spreads`].
    pub fn spreads(&self) -> bool {
        self.application.as_ref().is_some_and(|application| application.spreads)
    }
}

/// The images that a project can use.
#[derive(Debug, Default)]
pub struct Images(pub Vec<ImageView>);

impl Images {
    /// The image with this name, in any of its forms. The project's own one hides a common one.
    pub fn named(&self, name: &str) -> Option<&ImageView> {
        let short = short(name);
        let named = self.0.iter().filter(|image| image.name == short || image.name == name);
        named.min_by_key(|image| (image.project.is_empty(), image.name != short))
    }

    /// An image with this content.
    pub fn with_digest(&self, digest: &str) -> Option<&ImageView> {
        self.0.iter().find(|image| image.digest == digest)
    }

    /// The configuration of the image with this name or digest.
    pub fn config(&self, image: &str) -> Option<&ImageConfig> {
        self.named(image).or_else(|| self.with_digest(image)).map(|image| &image.config)
    }

    /// An image with the content of a VM, if possible the one that it names.
    pub fn with_files_of(&self, vm: &VmView) -> Option<&ImageView> {
        let named = self.named(&vm.spec.image).filter(|image| image.digest == vm.image_digest);
        named.or_else(|| self.with_digest(&vm.image_digest))
    }

    /// The configuration of a VM's image.
    pub fn of_vm(&self, vm: &VmView) -> Option<&ImageConfig> {
        self.with_files_of(vm).or_else(|| self.named(&vm.spec.image)).map(|image| &image.config)
    }

    /// What refers to the content that a name once had, if the cluster still has it.
    pub fn reference<'a>(&self, name: &'a str, digest: &'a str) -> Option<&'a str> {
        if self.named(name).is_some_and(|image| image.digest == digest) {
            return Some(name);
        }
        self.with_digest(digest).map(|_| digest)
    }
}

/// The name under which a cluster lists an image.
pub fn short(image: &str) -> String {
    image.parse::<Reference>().map_or_else(|_| image.to_owned(), |reference| reference.name())
}
