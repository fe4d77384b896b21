//! Calls about images. An `owner` is a project, or [`COMMON`].

use std::time::Duration;

use super::stream::{ByteStream, Lines};
use super::{Client, ClientError, Refusal, Upload, within_limit};
use crate::Page;
use crate::image::{
    COMMON, ImageView, KernelView, PruneImages, PullEvent, PullImage, PullProgress, TagImage,
};
use crate::{ProjectStr, endpoint};

/// A pull that sends no line for this long is broken: nodes send one at least every 10 s.
const SILENCE: Duration = Duration::from_secs(45);
/// Longest time until an archive begins. The node may first have to fetch the image from another one.
const SAVE_TIME: Duration = Duration::from_secs(10 * 60);
/// Longest time for the import of a kernel from an image, which the node may first have to fetch. It may also
/// wait for other imports.
const KERNEL_TIME: Duration = Duration::from_secs(20 * 60);

/// A request to the endpoint for common images, or to that for the images of a project.
macro_rules! of {
    (@values $owner:expr) => { [$owner] };
    (@values $owner:expr, $name:expr) => { ($owner, $name) };
    ($owner:expr, $common:ident, $project:ident $(, $name:expr)?) => {
        if $owner == COMMON {
            endpoint::$common.at([$($name)?])
        } else {
            endpoint::$project.at(of!(@values $owner $(, $name)?))
        }
    };
}

/// Whether the common images may still be readable after this answer about a project. The project may lack
/// the image, and a caller may have no rights in it.
fn leaves_common(error: &ClientError) -> bool {
    matches!(error.status(), Some(403 | 404))
}

impl Client {
    /// Imports an image: a tar of a root file system, of a docker archive or of an OCI layout.
    ///
    /// # Errors
    /// See [`ClientError`]; 409, 413, 422.
    pub async fn import_image(
        &self,
        owner: &ProjectStr,
        name: &str,
        upload: Upload,
    ) -> Result<ImageView, ClientError> {
        self.upload(of!(owner, ImportImage, ImportProjectImage).query("name", [name]), within_limit(upload)?)
            .await
    }

    /// Lists the common images, and then those of the project.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_images(&self, project: &ProjectStr) -> Result<Page<ImageView>, ClientError> {
        match self.call(endpoint::ListProjectImages.at([project])).await {
            Err(error) if leaves_common(&error) => self.call(endpoint::ListImages.at([])).await,
            listed => listed,
        }
    }

    /// Returns the image that a name means in a project. With `newest`, the node first asks the leader.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn image(
        &self,
        project: &ProjectStr,
        name: &str,
        newest: bool,
    ) -> Result<ImageView, ClientError> {
        match self.call(endpoint::GetProjectImage.at((project, name)).flag("linearizable", newest)).await {
            Err(error) if leaves_common(&error) => {
                self.call(endpoint::GetImage.at([name]).flag("linearizable", newest)).await
            }
            found => found,
        }
    }

    /// Removes an image.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if a VM needs it.
    pub async fn delete_image(&self, owner: &ProjectStr, name: &str) -> Result<(), ClientError> {
        self.call(of!(owner, DeleteImage, DeleteProjectImage, name).unread()).await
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
        owner: &ProjectStr,
        pull: &PullImage,
        mut progress: impl FnMut(PullProgress),
    ) -> Result<ImageView, ClientError> {
        let request = of!(owner, PullImage, PullProjectImage).json(pull);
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
    pub async fn save_images(&self, owner: &ProjectStr, names: &[String]) -> Result<ByteStream, ClientError> {
        self.download(of!(owner, SaveImages, SaveProjectImages).query("name", names).within(SAVE_TIME)).await
    }

    /// Gives an image a further name.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 422 if the name has the wrong form.
    pub async fn tag_image(
        &self,
        owner: &ProjectStr,
        image: &str,
        name: &str,
    ) -> Result<ImageView, ClientError> {
        self.call(of!(owner, TagImage, TagProjectImage, image).json(&TagImage { name: name.to_owned() }))
            .await
    }

    /// Imports the kernel that is installed in an image, so that its VMs start with it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the image is called `default`, 422 if
    /// it has no kernel that can be used.
    pub async fn import_kernel_of(&self, image: &str) -> Result<KernelView, ClientError> {
        self.call(endpoint::ImportImageKernel.at([image]).within(KERNEL_TIME)).await
    }

    /// Removes the images that nothing needs, and returns them: those without a name, or `all`. With
    /// `dry_run` they stay.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn prune_images(
        &self,
        owner: &ProjectStr,
        all: bool,
        dry_run: bool,
    ) -> Result<Page<ImageView>, ClientError> {
        self.prune(owner, PruneImages { all: Some(all), dry_run, cache_only: false }).await
    }

    /// Empties the nodes' caches of downloaded layers.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn prune_layers(&self) -> Result<(), ClientError> {
        self.prune(COMMON, PruneImages { cache_only: true, ..PruneImages::default() }).await.map(drop)
    }

    async fn prune(&self, owner: &ProjectStr, wanted: PruneImages) -> Result<Page<ImageView>, ClientError> {
        self.call(of!(owner, PruneImages, PruneProjectImages).json(&wanted)).await
    }
}
