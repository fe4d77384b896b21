//! Calls about images.

use std::time::Duration;

use super::request::to;
use super::stream::{ByteStream, Lines};
use super::{Client, ClientError, Refusal, Upload, within_limit};
use crate::Page;
use crate::endpoint;
use crate::image::{ImageView, KernelView, PruneImages, PullEvent, PullImage, PullProgress, TagImage};

/// A pull that sends no line for this long is broken: nodes send one at least every 10 s.
const SILENCE: Duration = Duration::from_secs(45);
/// Longest time until an archive begins. The node may first have to fetch the image from another one.
const SAVE_TIME: Duration = Duration::from_secs(10 * 60);
/// Longest time for the import of a kernel from an image, which the node may first have to fetch. It may also
/// wait for other imports.
const KERNEL_TIME: Duration = Duration::from_secs(20 * 60);

impl Client {
    /// Imports an image: a tar of a root file system, of a docker archive or of an OCI layout.
    ///
    /// # Errors
    /// See [`ClientError`]; 409, 413, 422.
    pub async fn import_image(&self, name: &str, upload: Upload) -> Result<ImageView, ClientError> {
        self.ask(to(endpoint::ImportImage, []).query("name", [name]).upload(within_limit(upload)?)).await
    }

    /// Lists all images, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_images(&self) -> Result<Page<ImageView>, ClientError> {
        self.list(to(endpoint::ListImages, [])).await
    }

    /// Returns one image.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn image(&self, name: &str) -> Result<ImageView, ClientError> {
        self.ask(to(endpoint::GetImage, [name])).await
    }

    /// Removes an image.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if a VM needs it.
    pub async fn delete_image(&self, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteImage, [name])).await
    }

    /// Lets the cluster pull an image from a registry, and returns the image once it is there. Calls
    /// `progress` each time the node reports how far the pull is. If the returned future is dropped, the pull
    /// ends too, unless other clients wait for it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if the registry has no such image, 422 if it refuses the credentials or the
    /// image cannot be used, 429 if it accepts no more requests for now, 503 if it does not answer, 507 if
    /// the disk is full.
    pub async fn pull_image(
        &self,
        pull: &PullImage,
        mut progress: impl FnMut(PullProgress),
    ) -> Result<ImageView, ClientError> {
        let request = to(endpoint::PullImage, []).json(pull)?.repeatable();
        let mut lines = Lines::new(self.download(request).await?);
        loop {
            let line = tokio::time::timeout(SILENCE, lines.next(&self.host)).await;
            match line.map_err(|_| ClientError::NoAnswer { host: self.host.clone(), time: SILENCE })?? {
                PullEvent::Progress(now) => progress(now),
                PullEvent::Unknown(_) => {}
                PullEvent::Done(image) => return Ok(*image),
                PullEvent::Failed { status, error } => {
                    return Err(ClientError::Refused(Box::new(Refusal { status, error, retry_after: None })));
                }
            }
        }
    }

    /// Returns images as an archive that `docker load` reads.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn save_images(&self, names: &[String]) -> Result<ByteStream, ClientError> {
        self.download(to(endpoint::SaveImages, []).query("name", names).within(SAVE_TIME).slow()?).await
    }

    /// Gives an image a further name.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422 if the name has the wrong form.
    pub async fn tag_image(&self, image: &str, name: &str) -> Result<ImageView, ClientError> {
        self.mutate(to(endpoint::TagImage, [image]).json(&TagImage { name: name.to_owned() })?).await
    }

    /// Imports the kernel that is installed in an image, so that its VMs start with it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the image is called `default` or the feature level is too low, 422 if
    /// it has no kernel that can be used.
    pub async fn import_kernel_of(&self, image: &str) -> Result<KernelView, ClientError> {
        self.mutate(to(endpoint::ImportImageKernel, [image]).within(KERNEL_TIME).slow()?).await
    }

    /// Removes the images that no VM uses, and returns them. With `dry_run` they stay.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn prune_images(&self, dry_run: bool) -> Result<Page<ImageView>, ClientError> {
        self.prune(PruneImages { dry_run, cache_only: false }).await
    }

    /// Empties the nodes' caches of downloaded layers.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn prune_layers(&self) -> Result<(), ClientError> {
        match self.prune(PruneImages { dry_run: false, cache_only: true }).await {
            // An older node has no cache, and refuses the field.
            Err(error) if error.status() == Some(422) => Ok(()),
            result => result.map(drop),
        }
    }

    async fn prune(&self, wanted: PruneImages) -> Result<Page<ImageView>, ClientError> {
        self.mutate(to(endpoint::PruneImages, []).json(&wanted)?).await
    }
}
