//! Images for kernels without EROFS, such as those of Alpine, and of Ubuntu on AWS and Azure. Such a guest
//! gets the files as ext4. An image is converted once, when a VM needs it.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::vm::VmSpec;
use blixard_api::{ProjectName, ProjectStr};

use super::content::Content;
use super::{save, uploads};
use crate::errors::chain;
use crate::images::ImportFailure;
use crate::operations::progress::{Step, Work};
use crate::operations::{Api, Failure};
use crate::state::{Command, DEFAULT_KERNEL, ImageRecord};

impl Api {
    /// Converts an image if guests with this kernel cannot read it.
    ///
    /// # Errors
    /// 503 if no node that answers has the content, 507 if there is no room, 422 if ext4 cannot store it.
    pub(crate) async fn ensure_readable(
        &self,
        project: &ProjectStr,
        image: &str,
        kernel: Option<&str>,
    ) -> Result<(), Failure> {
        let kernel = &self.consensus.replica().state().kernel_for(project, image, kernel).to_owned();
        if self.unreadable(project, image, kernel).await.is_none() {
            return Ok(());
        }
        let _step = self.controls.progress.enter(Step::ConvertImage);
        let _turn = self.importer.begin_conversion().await;
        // Another request may have converted it meanwhile.
        let Some(image) = self.unreadable(project, image, kernel).await else { return Ok(()) };
        save::fetch(self, image.blob).await?;
        let mut import = self.importer.begin();
        let blob = image.blob;
        let mut work = Work::spawn(move || (import.convert(blob), import));
        let made = self.controls.progress.finish(&mut work).await;
        let (made, _kept) =
            made.map_err(|error| Failure::internal(format!("the conversion failed unexpectedly: {error}")))?;
        let ext4 = made.map_err(|failure| match &failure {
            ImportFailure::Convert(_) if !failure.is_full_disk() => failure
                .suggestion()
                .into_iter()
                .fold(Failure::unprocessable(chain(&failure)), Failure::suggest),
            _ => uploads::refused(&failure),
        })?;
        tracing::info!(name = image.name, bytes = ext4.size_bytes, "image converted to ext4");
        let command = Command::ConvertImage { digest: blob.digest, ext4 };
        self.propose(None, command).await.map(drop)
    }

    /// Prepares a new image for VMs that jobs create later without a request. Converts it if the cluster has
    /// a kernel that needs that. Imports the default kernel if jobs need it now: a kernel that was found in
    /// the earlier image of this name is removed with that. Failures are only logged, because other VMs can
    /// use the image.
    pub(in crate::operations) async fn prepare_new(&self, image: &ImageRecord) {
        let (kernel, job) = {
            let state = self.consensus.replica().state();
            let needs_default = |project: &ProjectStr, spec: &VmSpec| {
                state.image_in(project, &spec.image).is_some_and(|found| found.key() == image.key())
                    && state.kernel_for(project, &spec.image, spec.kernel.as_deref()) == DEFAULT_KERNEL
            };
            let kernel = state.kernels().find(|kernel| kernel.lacks_erofs).map(|kernel| kernel.name.clone());
            (
                kernel,
                state.jobs().find(|job| job.creates_vms() && needs_default(&job.project, &job.spec)).cloned(),
            )
        };
        if let Some(kernel) = kernel {
            self.try_to_convert(&image.project, &image.name, &kernel).await;
        }
        if let Some(job) = job
            && let Err(failure) = self.ensure_kernel(&job.project, &job.spec).await
        {
            tracing::warn!(
                image = image.name,
                job = job.name,
                "a job has no kernel: {}",
                failure.body.message
            );
        }
    }

    /// Converts the images of jobs with this new kernel, since jobs create VMs without a request.
    pub(in crate::operations) async fn convert_for_jobs(&self, kernel: &str) {
        let images: BTreeSet<(ProjectName, String)> = {
            let state = self.consensus.replica().state();
            let has_it = |project: &ProjectStr, spec: &VmSpec| {
                state.kernel_for(project, &spec.image, spec.kernel.as_deref()) == kernel
            };
            let jobs = state.jobs().filter(|job| job.creates_vms() && has_it(&job.project, &job.spec));
            jobs.map(|job| (job.project.clone(), job.spec.image.clone())).collect()
        };
        for (project, image) in images {
            self.try_to_convert(&project, &image, kernel).await;
        }
    }

    async fn try_to_convert(&self, project: &ProjectStr, image: &str, kernel: &str) {
        if let Err(failure) = self.ensure_readable(project, image, Some(kernel)).await {
            tracing::warn!(image, kernel, "cannot convert the image: {}", failure.body.message);
        }
    }

    /// The image, if guests with this kernel need it as ext4 and no node has that: it was never converted, or
    /// a disk has lost the result.
    async fn unreadable(&self, project: &ProjectStr, image: &str, kernel: &str) -> Option<Arc<ImageRecord>> {
        let image = {
            let state = self.consensus.replica().state();
            state.kernel(kernel).filter(|kernel| kernel.lacks_erofs)?;
            state.image_called(project, image).filter(|image| image.fs == "erofs").cloned()?
        };
        let Some(ext4) = image.ext4 else { return Some(image) };
        let is_there = self.transfers.has_content(ext4.digest, self.importer.blobs()).await
            || save::fetch(self, ext4).await.is_ok();
        (!is_there).then_some(image)
    }
}
