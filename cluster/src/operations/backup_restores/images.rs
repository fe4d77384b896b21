//! Decides which images and kernels a restore adds to the cluster. It never changes what a name refers to.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::DEFAULT_PROJECT;
use blixard_api::image::COMMON;
use blixard_policy::Action;

use super::describe::kernel_blobs;
use super::draft::Draft;
use super::format::Vm;
use crate::operations::Failure;
use crate::state::backup_restore::{Stage, StagedVm};
use crate::state::{Command, DEFAULT_KERNEL, ImageRecord, KernelRecord, Pins};

/// The first step of a restore.
#[derive(Default)]
pub(super) struct Preparation {
    /// The content that some node must have.
    pub blobs: BTreeSet<BlobRef>,
    /// The records to add, by their names.
    images: BTreeMap<String, ImageRecord>,
    kernels: BTreeMap<String, KernelRecord>,
    /// The copies as ext4 that existing records lack, by the digests of their images.
    conversions: BTreeMap<Digest, BlobRef>,
    pub stage: Stage,
}

impl Preparation {
    pub(super) fn commands(&self) -> Vec<Command> {
        let images = self.images.values().map(|image| Command::PutImage(Box::new(image.clone())));
        let kernels = self.kernels.values().map(|kernel| Command::PutKernel(Box::new(kernel.clone())));
        let conversions =
            self.conversions.iter().map(|(&digest, &ext4)| Command::ConvertImage { digest, ext4 });
        images.chain(conversions).chain(kernels).collect()
    }
}

impl Draft<'_> {
    pub(super) fn preparation(&self) -> Result<Preparation, Failure> {
        let mut all = Preparation::default();
        for (item, vm) in self.vms() {
            self.add_image(&vm.image, true, &mut all)?;
            let pins = self.pins(&item.name, vm, &mut all)?;
            all.stage.vms.insert(item.id, StagedVm { disk_mib: vm.spec.disk_mib, pins });
        }
        for (item, volume) in self.volumes().filter(|(item, _)| item.disk.is_some()) {
            all.stage.volumes.insert(item.id, volume.size_mib);
            if let Some((_, image)) = &volume.root {
                self.add_image(image, true, &mut all)?;
            }
        }
        for (name, job) in self.jobs() {
            if let Some(image) = &job.image {
                self.add_image(image, false, &mut all)?;
            }
            if let Some(kernel) = job.kernel.as_ref().filter(|it| self.state.kernel(&it.name).is_none()) {
                self.may_add_kernel(&format!("the job {name}"), &kernel.name)?;
                all.blobs.extend(kernel.blobs());
                all.kernels.entry(kernel.name.clone()).or_insert_with(|| kernel.clone());
            }
        }
        if all.kernels.contains_key(DEFAULT_KERNEL) {
            let note = "new VMs get the kernel of the backup, because the cluster had no default kernel; \
                        blixard kernel import replaces it";
            all.stage.notes.push(note.to_owned());
        }
        Ok(all)
    }

    /// With `is_exact`, a disk needs this content. A job only needs some image with the name.
    fn add_image(&self, image: &ImageRecord, is_exact: bool, all: &mut Preparation) -> Result<(), Failure> {
        let (state, project, caller) = (self.state, self.record.project.borrowed(), &self.cx.caller);
        let known = state.images_in(project).find(|known| known.blob == image.blob);
        let has_record = known.is_some() || all.images.values().any(|new| new.blob == image.blob);
        let has_name = image.name.parse::<Digest>().is_err();
        let is_free = has_name
            && state.image_called(project, &image.name).is_none()
            && !all.images.contains_key(&image.name);
        if !is_exact && !is_free && !has_record && has_name {
            return Ok(());
        }
        all.blobs.extend(image.blobs());
        if let Some(ext4) = image.ext4.filter(|_| known.is_some_and(|known| known.ext4.is_none())) {
            all.conversions.insert(image.blob.digest, ext4);
        }
        if has_record && !is_free {
            return Ok(());
        }
        // A new common image would take its name from an image of the default project.
        let is_common = is_free
            && image.project == COMMON
            && state.own_image_called(DEFAULT_PROJECT, &image.name).is_none()
            && caller.need(Action::ImageImport).is_ok();
        if !is_common && let Err(refused) = caller.need(Action::ProjectImageImport) {
            if has_record && is_exact {
                return Ok(());
            }
            let text = format!("the cluster lacks the image {:?}, and {}", image.name, refused.body.message);
            return Err(Failure::denied(text).suggest("ask an admin to restore the backup"));
        }
        let name = if is_free { image.name.clone() } else { image.blob.digest.to_string() };
        let owner = if is_common { COMMON } else { project };
        all.images.insert(name.clone(), ImageRecord { name, project: owner.to_owned(), ..image.clone() });
        Ok(())
    }

    fn may_add_kernel(&self, user: &str, kernel: &str) -> Result<(), Failure> {
        self.cx.caller.need(Action::KernelImport).map_err(|refused| {
            let text =
                format!("the cluster lacks the kernel {kernel:?} of {user}, and {}", refused.body.message);
            Failure::denied(text).suggest("ask an admin to import that kernel, or to restore the backup")
        })
    }

    /// A VM gets its own kernel if its project can use that already, or if the caller may add kernels.
    fn pins(&self, name: &str, vm: &Vm, all: &mut Preparation) -> Result<Pins, Failure> {
        let (state, own) = (self.state, (vm.pins.kernel, vm.pins.initramfs));
        let has_record = state.kernels().any(|kernel| (kernel.kernel, kernel.initramfs) == own);
        let is_used =
            || state.vms_of(&self.record.project, None).any(|it| (it.pins.kernel, it.pins.initramfs) == own);
        let allowed = self.may_add_kernel(&format!("the VM {name}"), &vm.kernel_name);
        if let Some(kernel) =
            vm.kernel.as_ref().filter(|it| allowed.is_ok() && state.kernel(&it.name).is_none())
        {
            all.blobs.extend(kernel.blobs());
            all.kernels.entry(kernel.name.clone()).or_insert_with(|| kernel.clone());
        }
        let Some(refused) = allowed.err().filter(|_| !has_record && !is_used()) else {
            all.blobs.extend(kernel_blobs(&vm.pins));
            return Ok(vm.pins.clone());
        };
        let fits = |kernel: &KernelRecord| {
            kernel.image.is_none_or(|image| image == vm.image.blob.digest)
                && !(kernel.lacks_erofs && vm.pins.image_fs == "erofs")
        };
        let present = state.kernel(&vm.kernel_name).filter(|kernel| fits(kernel)).ok_or(refused)?;
        all.stage
            .notes
            .push(format!("the VM {name} has the present kernel {:?} instead of its own", present.name));
        Ok(Pins::with_kernel(vm.pins.image, vm.pins.image_fs.clone(), present))
    }
}
