//! Finds who needs an image, a kernel, a network, a volume or a secret, and refuses its removal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::ProjectStr;
use blixard_api::image::COMMON;

use super::{Need, User};
use crate::{
    ImageRecord, KernelRecord, NetworkRecord, Refusal, State, VmRecord, VolumeRecord, VolumeRefusal,
};

/// Maximum number of users that a refusal names.
const NAMED_MAX: usize = 5;

impl User<'_> {
    /// Its name in a refusal, and the command that removes it.
    fn describe(self) -> (String, String) {
        let project = self.project();
        let blixard = if project.is_empty() { "blixard".to_owned() } else { format!("blixard -p {project}") };
        let (kind, name, command) = match self {
            Self::Vm(vm) => ("", vm.name.clone(), "rm"),
            Self::Job(job) => ("the job ", job.name.clone(), "job rm"),
            Self::Service(service) => ("the service ", service.name.clone(), "service rm"),
            Self::Volume(volume) if volume.snapshot => ("the snapshot ", volume.name.clone(), "snapshot rm"),
            Self::Volume(volume) => ("the volume ", volume.name.clone(), "volume rm"),
            Self::KeptDisk(kept) => ("the kept disk ", kept.id.to_string(), "volume rm"),
            Self::Application(record) => {
                return (format!("the application {}", record.name()), format!("{blixard} delete -f FILE"));
            }
        };
        (format!("{kind}{name}"), format!("{blixard} {command} {name}"))
    }
}

/// Refuses a removal if there are any users.
pub(crate) fn in_use<'a>(mut users: impl Iterator<Item = User<'a>>) -> Result<(), Refusal> {
    let (vms, steps): (Vec<String>, Vec<String>) = users.by_ref().take(NAMED_MAX).map(User::describe).unzip();
    match steps.into_iter().next() {
        Some(step) => Err(Refusal::InUse { vms, more: users.count(), step: Some(step) }),
        None => Ok(()),
    }
}

impl State {
    /// The users that can refer to the images of this owner.
    fn users<'a>(&'a self, owner: &'a ProjectStr) -> impl Iterator<Item = User<'a>> {
        let everywhere = (owner == COMMON).then(|| self.vms()).into_iter().flatten();
        let vms = everywhere.chain(self.vms_of(owner, None)).map(|vm| User::Vm(vm));
        let jobs = self.jobs().map(|job| User::Job(job));
        let applications = self.rollouts().map(|record| User::Application(record));
        let volumes = self.volumes.values().map(|volume| User::Volume(volume));
        let all =
            vms.chain(jobs).chain(applications).chain(volumes).chain(self.kept_disks().map(User::KeptDisk));
        all.filter(move |user| owner == COMMON || user.project() == owner)
    }

    /// Who needs a network, a volume or a secret of a project. An index gives the VMs that may.
    fn users_in<'a>(
        &'a self,
        project: &'a ProjectStr,
        vms: impl Iterator<Item = &'a Arc<VmRecord>>,
        need: Need<'a>,
    ) -> impl Iterator<Item = User<'a>> {
        let jobs = self.jobs_of(project, None).map(|job| User::Job(job));
        let applications = self.rollouts().filter(move |record| record.project == project);
        let all = vms.map(|vm| User::Vm(vm)).chain(jobs).chain(applications.map(|it| User::Application(it)));
        all.filter(move |user| self.needs(*user).contains(&need))
    }

    /// Checks whether a name of an image can be removed. Volumes and kept disks need no name, so they only
    /// prevent the removal of an image that has none.
    pub(crate) fn check_image_unneeded(&self, image: &ImageRecord, is_last: bool) -> Result<(), Refusal> {
        let has_name = image.name != image.blob.digest.to_string();
        let is_lost = |user: User<'_>, need: &Need<'_>| match need {
            Need::Image(_) if has_name && matches!(user, User::Volume(_) | User::KeptDisk(_)) => false,
            Need::Image(needed) => is_last && image.blobs().any(|blob| blob == *needed),
            Need::ImageName(name) => self.image_in(user.project(), name).is_some_and(|found| {
                found.project == image.project
                    && (*name == image.name || (is_last && found.blob == image.blob))
            }),
            _ => false,
        };
        in_use(
            self.users(&image.project)
                .filter(|user| self.needs(*user).iter().any(|need| is_lost(*user, need))),
        )
    }

    /// Whether the content of an image is needed even if its name is removed, or refers to other content.
    pub(crate) fn needs_content_of(&self, image: &ImageRecord) -> bool {
        let is_needed = self.users(&image.project).flat_map(|user| self.needs(user)).any(|need| match need {
            Need::Image(needed) => image.blobs().any(|blob| blob == needed),
            Need::ImageName(name) => name.parse().is_ok_and(|digest: Digest| digest == image.blob.digest),
            _ => false,
        });
        let digests: Vec<String> = image.blobs().map(|blob| blob.digest.to_string()).collect();
        let may_match = |text: &str| digests.iter().any(|digest| text.contains(digest.as_str()));
        let is_spare =
            || self.spare_images(&image.project, &may_match).iter().any(|(_, name)| digests.contains(name));
        is_needed || is_spare()
    }

    /// The images of an owner whose content nothing needs.
    pub fn unneeded_images(&self, owner: &ProjectStr) -> Vec<Arc<ImageRecord>> {
        let mut needed = self.images_needed_by(self.users(owner));
        needed.extend(self.spare_content(owner));
        self.images_of(owner)
            .filter(|image| !image.blobs().any(|blob| needed.contains(&blob)))
            .cloned()
            .collect()
    }

    /// The content of images that the keepers must have even without a record. The agent of a kept disk has
    /// its image.
    pub(crate) fn needed_image_content(&self) -> BTreeSet<BlobRef> {
        self.images_needed_by(self.users(COMMON).filter(|user| !matches!(user, User::KeptDisk(_))))
    }

    fn images_needed_by<'a>(&'a self, users: impl Iterator<Item = User<'a>>) -> BTreeSet<BlobRef> {
        let mut all = BTreeSet::new();
        for user in users {
            all.extend(self.needs(user).into_iter().filter_map(|need| match need {
                Need::Image(blob) => Some(blob),
                Need::ImageName(name) => self.image_in(user.project(), name).map(|image| image.blob),
                _ => None,
            }));
        }
        all
    }

    pub(crate) fn check_kernel_unneeded(&self, kernel: &KernelRecord) -> Result<(), Refusal> {
        let lost = [Need::Kernel(kernel.initramfs.digest), Need::KernelName(&kernel.name)];
        in_use(self.users(COMMON).filter(|user| self.needs(*user).iter().any(|need| lost.contains(need))))
    }

    fn users_of_network<'a>(&'a self, network: &'a NetworkRecord) -> impl Iterator<Item = User<'a>> {
        let ids = self.hosts_in(&network.name).into_iter().flat_map(BTreeMap::values);
        let vms = ids.filter_map(|id| self.vms.get(id));
        self.users_in(network.project(), vms, Need::Network(network.name.as_str().into()))
            .chain(self.services_in(&network.name).map(|service| User::Service(service)))
    }

    pub(crate) fn check_network_unneeded(&self, network: &NetworkRecord) -> Result<(), Refusal> {
        in_use(self.users_of_network(network))
    }

    pub(crate) fn check_volume_unneeded(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let VolumeRecord { project, name, .. } = volume;
        let mut users = self.users_in(project, self.users_of(project, name), Need::Volume(name)).peekable();
        let volume = name.clone();
        match users.peek().copied() {
            Some(User::Vm(vm)) => Err(VolumeRefusal::Mounted { volume, vm: vm.name.clone() }.into()),
            Some(User::Job(job)) => Err(VolumeRefusal::MountedByJob { volume, job: job.name.clone() }.into()),
            _ => in_use(users),
        }
    }

    pub(crate) fn check_secret_unneeded(&self, project: &ProjectStr, name: &str) -> Result<(), Refusal> {
        in_use(self.users_in(project, self.vms_of(project, None), Need::Secret(name)))
    }
}
