//! What VMs, jobs, applications, volumes and kept disks need. `removal.rs` derives from that what can be
//! removed.

mod removal;
mod spare;

use std::borrow::Cow;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::ProjectStr;
use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ServiceSpec;
use blixard_api::attachments::Attachments;
use blixard_api::rollout::Goal;
use blixard_api::vm::{Desired, VmSpec};

pub(crate) use self::removal::in_use;
use crate::application::rollout::RolloutRecord;
use crate::service::ServiceRecord;
use crate::volume::kept::KeptRecord;
use crate::{JobRecord, State, VmRecord, VolumeRecord};

/// A record that refers to others.
#[derive(Debug, Clone, Copy)]
pub(crate) enum User<'a> {
    /// Also a snapshot with memory.
    Vm(&'a VmRecord),
    Job(&'a JobRecord),
    Application(&'a RolloutRecord),
    /// Also a snapshot without memory.
    Volume(&'a VolumeRecord),
    KeptDisk(&'a KeptRecord),
    Service(&'a ServiceRecord),
}

/// Something that must exist. Names are looked up in the project of the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Need<'a> {
    /// This content, under any name.
    Image(BlobRef),
    /// Whatever this name or digest refers to.
    ImageName(&'a str),
    /// The kernel with this initramfs.
    Kernel(Digest),
    KernelName(&'a str),
    /// A network by its full name.
    Network(Cow<'a, str>),
    Volume(&'a str),
    Secret(&'a str),
}

impl<'a> User<'a> {
    fn project(self) -> &'a ProjectStr {
        match self {
            Self::Vm(vm) => &vm.project,
            Self::Job(job) => &job.project,
            Self::Application(record) => &record.project,
            Self::Volume(volume) => &volume.project,
            Self::KeptDisk(kept) => &kept.project,
            Self::Service(service) => &service.project,
        }
    }
}

fn volumes(attachments: &Attachments) -> impl Iterator<Item = Need<'_>> {
    attachments.mounts.iter().map(|mount| Need::Volume(&mount.volume))
}

impl State {
    /// Everything that a record needs, now or later without another request.
    pub(crate) fn needs<'a>(&'a self, user: User<'a>) -> Vec<Need<'a>> {
        let (project, mut needs) = (user.project(), Vec::new());
        match user {
            User::Vm(vm) => {
                for pins in vm.all_pins() {
                    needs.extend([Need::Image(pins.image), Need::Kernel(pins.initramfs.digest)]);
                }
                needs.extend(vm.awaited_image().map(|image| Need::Image(image.blob)));
                needs.extend(vm.nics().map(|nic| Need::Network(nic.network.as_str().into())));
                needs.extend(vm.needed_secrets().into_iter().map(Need::Secret));
                if vm.desired != Desired::Gone {
                    needs.extend(volumes(&vm.attachments));
                }
            }
            User::Job(job) if job.creates_vms() => {
                needs = self.needs_of_new_vm(project, &job.spec.image, &job.spec, &job.attachments);
            }
            User::Job(_) => {}
            User::Application(record) => {
                for ServiceSpec { spec, attachments, .. } in self.services_to_create(record) {
                    // A file may have any of the names that Docker has for an image.
                    let named = self.image_called(project, &spec.image);
                    let named = named.filter(|_| spec.image.parse::<Digest>().is_err());
                    let image = named.map_or(&spec.image, |image| &image.name);
                    needs.extend(self.needs_of_new_vm(project, image, spec, attachments));
                }
                for (id, trial) in &record.progress.trials {
                    let exists = self.vm(*id).is_some_and(|vm| vm.desired != Desired::Gone);
                    if let Some(old) = trial.before.as_ref().filter(|_| exists) {
                        let digest = &old.image_digest;
                        needs.extend(self.image_in(project, digest).map(|image| Need::Image(image.blob)));
                        needs.extend(self.needs_of_new_vm(project, digest, &old.spec, &old.attachments));
                    }
                }
            }
            User::Volume(volume) => needs.extend(volume.base_image().map(|image| Need::Image(image.blob))),
            User::KeptDisk(kept) => needs.extend(kept.image.map(Need::Image)),
            User::Service(service) => needs.push(Need::Network(service.nic.network.as_str().into())),
        }
        needs
    }

    fn needs_of_new_vm<'a>(
        &'a self,
        project: &ProjectStr,
        image: &'a str,
        spec: &'a VmSpec,
        attachments: &'a Attachments,
    ) -> Vec<Need<'a>> {
        let kernel = self.kernel_for(project, image, spec.kernel.as_deref());
        let mut needs = vec![Need::ImageName(image), Need::KernelName(kernel)];
        for nic in attachments.nics(spec) {
            needs.push(Need::Network(self.network_name(project, &nic.network).into()));
        }
        // A missing volume would be created again, without its data.
        needs.extend(volumes(attachments));
        needs.extend(attachments.secrets.iter().map(|used| Need::Secret(&used.name)));
        needs
    }

    /// The services and jobs of which an application may create VMs without its file.
    fn services_to_create<'a>(&self, record: &'a RolloutRecord) -> Vec<&'a ServiceSpec> {
        let (order, mut services) = (&record.order, Vec::new());
        if record.ended_at_ms.is_none() && order.goal != Goal::Remove {
            services.extend(order.application.services.iter().chain(&order.application.jobs));
        }
        let exists = |name: &String| {
            self.vm_named(&record.project, name).is_some_and(|vm| {
                vm.desired != Desired::Gone
                    && vm.spec.labels.get(APP_LABEL).is_some_and(|app| app == record.name())
            })
        };
        if let Some(baseline) = &record.baseline {
            // A lost replica is replaced only while another one is left.
            services.extend(baseline.application.services.iter().filter(|service| {
                baseline.scaled_to_zero.contains(&service.name)
                    || (service.vms.len() > 1 && service.vms.iter().any(exists))
            }));
        }
        services
    }
}

#[cfg(test)]
mod tests;
