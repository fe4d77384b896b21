//! Provides the base images of a build: from the cluster if it has them, or else from their registries.

use std::collections::BTreeMap;

use blixard_api::ClientError;
use blixard_api::image::ImageView;
use blixard_api::reference::Reference;
use blixard_workflow::error::{Error, unless};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;

use crate::dockerfile::Dockerfile;
use crate::program::{Log, note};
use crate::{Builder, Recipe};

/// Bytes of an image that may wait between two connections.
pub(crate) const PIPE_BYTES: usize = 256 << 10;

const FIND: &str = r#"if buildah images --quiet "$1" >/dev/null 2>&1; then echo found; fi"#;
/// The archive's own name is removed. It would hide the registry's image after the cluster's one is gone.
const LOAD: &str = r#"
cat >/work/base.tar
id=$(buildah pull --quiet docker-archive:/work/base.tar)
rm /work/base.tar
buildah tag "$id" "$1"
buildah rmi "$2" >/dev/null 2>&1 || :
"#;

impl Builder {
    /// Returns the text of the Dockerfile with the names under which Buildah finds its images.
    pub(crate) async fn provide_bases(
        &self,
        dockerfile: &Dockerfile,
        recipe: &Recipe,
        log: Log<'_>,
    ) -> Result<String, Error> {
        let (vm, pull, mut names) = (self.vm(), recipe.pull, BTreeMap::new());
        for image in dockerfile.images() {
            let stored = unless(404, vm.client.image(vm.project, &image.name(), true).await)?;
            let name = match stored.filter(|stored| !pull || stored.source.is_none()) {
                Some(stored) => match self.load(image, &stored, log).await {
                    Err(Error::Client(error)) if error.status() == Some(403) => original(&stored, error)?,
                    loaded => loaded?,
                },
                None => {
                    let name = in_registry(image.clone());
                    if pull {
                        let args = ["buildah", "pull", "--policy=always", &name].map(str::to_owned);
                        self.buildah(&format!("pull {name}"), args.into(), log).await?;
                    }
                    name
                }
            };
            names.insert(image, name);
        }
        Ok(dockerfile.with_names(&names, recipe))
    }

    /// Copies an image of the cluster into the cache, unless it is there. Returns its name in the cache.
    async fn load(&self, image: &Reference, stored: &ImageView, log: Log<'_>) -> Result<String, Error> {
        let (vm, name) = (self.vm(), local_name(image, stored));
        let what = format!("copy the image {} into the builder", stored.name);
        if !self.script(&what, FIND, &[&name], None, 16).await?.is_empty() {
            return Ok(name);
        }
        let mut archive = vm.client.save_images(vm.project, std::slice::from_ref(&stored.name)).await?;
        note(log, &format!("Copying {} from the cluster", stored.name)).await;
        let (mut write, mut read) = tokio::io::duplex(PIPE_BYTES);
        let download = async move {
            while let Some(bytes) = archive.next().await? {
                // The script says why it has stopped reading.
                if write.write_all(&bytes).await.is_err() {
                    break;
                }
            }
            Ok::<(), Error>(())
        };
        let args = [name.as_str(), &image.canonical()];
        tokio::try_join!(download, self.script(&what, LOAD, &args, Some(&mut read), 4096))?;
        Ok(name)
    }
}

/// Buildah reads a short name in another way than Docker, and refuses a tag beside a digest.
fn in_registry(image: Reference) -> String {
    Reference { tag: image.tag.filter(|_| image.digest.is_none()), ..image }.canonical()
}

/// The registry's image from which the cluster has pulled one that the user may not save.
fn original(stored: &ImageView, mut refused: ClientError) -> Result<String, Error> {
    if let Some(source) = &stored.source
        && let Ok(image) = source.reference.parse::<Reference>()
    {
        return Ok(in_registry(Reference { digest: Some(source.digest.clone()), ..image }));
    }
    if let ClientError::Refused(refusal) = &mut refused {
        let (error, name) = (&mut refusal.error, &stored.name);
        error.message = format!("cannot build on the image {name}: {}", error.message);
        error.suggestion = Some(format!(
            "ask an admin for a policy that permits this, or import the image into the project: \
             blixard image import FILE --name {name}"
        ));
    }
    Err(refused.into())
}

/// A name that changes with the files or the settings of the image, and with nothing else.
fn local_name(image: &Reference, stored: &ImageView) -> String {
    let config = serde_json::to_vec(&stored.config).unwrap_or_default();
    let hash = Sha256::new().chain_update(&stored.digest).chain_update(config).finalize();
    let last = image.repository.rsplit('/').next().unwrap_or_default();
    format!("localhost/{last}:{}", blixard_util::hex::of(hash.get(..16).unwrap_or_default()))
}
