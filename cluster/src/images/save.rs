//! Writes images into an archive for other programs, while a client reads it.

use std::error::Error;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::health::HealthSpec;
use blixard_api::image::ImageConfig;
use blixard_api::reference::Reference;
use blixard_images::save::{Archive, SaveError, SavedImage};
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::blobs::{BlobError, BlobStore};
use super::upload::Patience;
use crate::errors::chain;
use crate::state::ImageRecord;

/// Size of the parts that the client gets.
const PART: usize = 256 << 10;
/// Most parts that wait for the client.
const PARTS_WAITING: usize = 4;
/// How long a client may read nothing, because its archive takes a thread.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Why images cannot be saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveFailure {
    /// The content is not there.
    #[error(transparent)]
    Missing(#[from] BlobError),
    /// The archive cannot be made.
    #[error(transparent)]
    Archive(#[from] SaveError),
}

/// An archive that is about to be written.
pub struct Save {
    archive: Archive,
    /// Released at the end.
    _place: OwnedSemaphorePermit,
}

impl Save {
    /// Opens the images. Blocks.
    ///
    /// # Errors
    /// See [`SaveFailure`].
    pub fn of(
        images: &[Arc<ImageRecord>],
        blobs: &BlobStore,
        place: OwnedSemaphorePermit,
    ) -> Result<Self, SaveFailure> {
        let mut saved: Vec<(&ImageRecord, SavedImage)> = vec![];
        for image in images {
            let name = tagged(&image.name);
            let same = |(other, _): &&mut (&ImageRecord, SavedImage)| {
                (other.blob, &other.config, other.created_at_ms)
                    == (image.blob, &image.config, image.created_at_ms)
            };
            if let Some((_, known)) = saved.iter_mut().find(same) {
                known.names.extend(name.filter(|name| !known.names.contains(name)));
                continue;
            }
            let part = SavedImage {
                file: blobs.open(image.blob.digest)?,
                names: name.into_iter().collect(),
                config: config(&image.config),
                created_at_ms: image.created_at_ms,
                architecture: if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            };
            saved.push((image, part));
        }
        let archive = Archive::new(saved.into_iter().map(|(_, part)| part).collect())?;
        Ok(Self { archive, _place: place })
    }

    /// Length of the archive in bytes.
    pub fn bytes(&self) -> u64 {
        self.archive.bytes()
    }

    /// Begins to write the archive, and returns its parts. An error ends them too early.
    pub fn begin(self) -> mpsc::Receiver<io::Result<Bytes>> {
        let Self { mut archive, _place: place } = self;
        send("the archive of an image", move |out| {
            let written = archive.write(out);
            drop(place);
            written
        })
    }
}

/// Runs `write` on a thread of its own, and returns the parts of what it writes. They end with an error if it
/// fails, or if the client reads too slowly.
pub fn send<E: Error + 'static>(
    what: &'static str,
    write: impl FnOnce(&mut dyn Write) -> Result<(), E> + Send + 'static,
) -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, parts) = mpsc::channel(PARTS_WAITING);
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        let mut out = BufWriter::with_capacity(PART, Parts::new(sender.clone(), runtime));
        if let Err(error) = write(&mut out) {
            // Otherwise the buffer would be flushed when it is dropped, and wait for the client again.
            drop(out.into_parts());
            let text = chain(&error);
            tracing::info!("{what} ends early: {text}");
            // This fails if the client has gone.
            sender.try_send(Err(io::Error::other(text))).ok();
        }
    });
    parts
}

/// Passes on what is written.
struct Parts {
    sender: mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
    patience: Patience,
}

impl Parts {
    fn new(sender: mpsc::Sender<io::Result<Bytes>>, runtime: Handle) -> Self {
        Self { sender, runtime, patience: Patience::new(PAUSE_MAX) }
    }

    async fn send(&mut self, part: Bytes) -> io::Result<()> {
        let length = part.len();
        let sent = self.patience.wait(self.sender.send(Ok(part))).await;
        self.patience.count(length);
        match sent {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => Err(io::ErrorKind::BrokenPipe.into()),
            None => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

impl Write for Parts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = Bytes::copy_from_slice(bytes);
        self.runtime.clone().block_on(self.send(part)).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The name as archives have it, with a tag. A name that ends in a digest has none there.
fn tagged(name: &str) -> Option<String> {
    let reference: Reference = name.parse().ok()?;
    let tag = reference.tag.as_deref().filter(|_| reference.digest.is_none())?;
    let short = reference.name();
    let suffix = format!(":{tag}");
    Some(if short.ends_with(&suffix) { short } else { short + &suffix })
}

fn config(image: &ImageConfig) -> blixard_images::ImageConfig {
    blixard_images::ImageConfig {
        entrypoint: image.entrypoint.clone(),
        cmd: image.command.clone(),
        env: image.env.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        cwd: image.cwd.clone(),
        user: image.user.clone(),
        exposed_ports: image.exposed_ports.clone(),
        volumes: image.volumes.clone(),
        labels: image.labels.clone(),
        stop_signal: Some(image.stop_signal.clone()).filter(|signal| !signal.is_empty()),
        health: image.health.as_ref().and_then(health),
    }
}

fn health(check: &HealthSpec) -> Option<blixard_images::Healthcheck> {
    Some(blixard_images::Healthcheck {
        command: check.command.clone()?,
        interval: check.interval_ms.map(Duration::from_millis),
        timeout: check.timeout_ms.map(Duration::from_millis),
        start_period: check.start_period_ms.map(Duration::from_millis),
        retries: check.retries,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_too_slowly_is_disconnected() {
        let taken_every = async |seconds: u64| {
            let (sender, mut parts) = mpsc::channel(PARTS_WAITING);
            let mut out = Parts::new(sender, Handle::current());
            let written = async move {
                for _ in 0..100 {
                    out.send(vec![0; PART].into()).await?;
                }
                io::Result::Ok(())
            };
            let taken = async move {
                while parts.recv().await.is_some() {
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                }
            };
            tokio::join!(written, taken).0.map_err(|error| error.kind())
        };
        assert_eq!(taken_every(2).await, Ok(()));
        assert_eq!(taken_every(50).await, Err(io::ErrorKind::TimedOut));
    }

    #[test]
    fn image_names_in_archives_have_a_tag() {
        for (name, found) in [
            ("nginx", Some("nginx:latest")),
            ("nginx:1.27", Some("nginx:1.27")),
            ("localhost:5000/a", Some("localhost:5000/a:latest")),
            ("ghcr.io/a/latest:latest", Some("ghcr.io/a/latest:latest")),
            ("no reference", None),
        ] {
            assert_eq!(tagged(name).as_deref(), found);
        }
        assert_eq!(tagged(&format!("nginx@sha256:{}", "0".repeat(64))), None);
    }
}
