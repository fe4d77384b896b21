//! Makes an image from the files and the settings of a VM.

pub mod change;
pub mod settings;

use std::io;
use std::pin::Pin;
use std::task::{self, Poll, ready};

use blixard_api::ProjectStr;
use blixard_api::client::Upload;
use blixard_api::image::{ImageConfig, ImageView};
use blixard_api::vm::{VmSpec, VmView};
use blixard_copy::program::{NAME, ROOT_WORD, STILL_ROOT_WORD};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::oneshot;

use super::context::Context;
use super::exec::open;
use super::images::{self, import_upload};
use super::transfer;
use crate::error::{CliError, code};
use crate::exit::ended;
use change::Change;

/// Bytes from the guest that may wait until they are uploaded.
const BETWEEN: usize = 1 << 20;

/// The options of `commit` with these names.
#[derive(Clone, Copy)]
pub struct Wanted<'a> {
    pub changes: &'a [Change],
    pub author: Option<&'a str>,
    pub message: Option<&'a str>,
    pub no_pause: bool,
}

/// An image whose settings are known.
pub struct Commit {
    id: String,
    vm_name: String,
    /// What the program in the guest does.
    word: &'static str,
    /// The beginning of the upload.
    first: Vec<u8>,
}

impl Commit {
    /// Checks what is possible before the VM runs.
    pub async fn prepare(context: &Context, view: &VmView, wanted: Wanted<'_>) -> Result<Self, CliError> {
        let (spec, digest) = match &view.running {
            Some(running) => (&running.spec, &running.image_digest),
            None => (&view.spec, &view.image_digest),
        };
        let mut config = settings::of_vm(image_config(context, view, spec, digest).await?, spec);
        change::apply(wanted.changes, &mut config)?;
        for (label, text) in [("authors", wanted.author), ("description", wanted.message)] {
            config.labels.extend(text.map(|text| (format!("org.opencontainers.image.{label}"), text.into())));
        }
        Ok(Self {
            id: view.id.to_string(),
            vm_name: view.name.clone(),
            word: if wanted.no_pause || ended(view) { ROOT_WORD } else { STILL_ROOT_WORD },
            first: blixard_images::config_entry(&settings::for_import(config)),
        })
    }

    /// Uploads the files of the VM while its guest reads them.
    pub async fn import(
        self,
        context: &Context,
        owner: &ProjectStr,
        name: &str,
    ) -> Result<ImageView, CliError> {
        let Self { id, vm_name, word, first } = self;
        let stream = open(context, context.vm(&id)).await?;
        let (mut pipe, end) = tokio::io::duplex(BETWEEN);
        let (confirm, confirmed) = oneshot::channel();
        let read = async move {
            let args = vec![NAME.to_owned(), word.to_owned()];
            // If the upload has ended, it has the reason.
            let take = async |bytes: &[u8]| match pipe.write_all(bytes).await {
                Ok(()) => Ok(()),
                Err(_) => std::future::pending().await,
            };
            let vm = context.vm(&vm_name);
            transfer::run_with(vm, stream, (args, "make an image"), None::<tokio::io::Empty>, take).await?;
            drop(pipe);
            let _has_ended = confirm.send(());
            std::future::pending().await
        };
        let upload = Upload::new(io::Cursor::new(first).chain(end).chain(Confirmed(Some(confirmed))));
        tokio::select! {
            biased;
            failed = read => failed,
            image = import_upload(context, owner, name, upload) => image,
        }
    }
}

/// The settings of the VM's image.
async fn image_config(
    context: &Context,
    view: &VmView,
    spec: &VmSpec,
    digest: &str,
) -> Result<ImageConfig, CliError> {
    if let Some(image) = images::of_vm(&context.client, &context.project, &spec.image, digest).await? {
        return Ok(image.config);
    }
    Err(CliError::Vm {
        message: format!("the settings of the image of the VM {:?} are gone", view.name),
        suggestion: format!("give it the present image: blixard update --now {} --image IMAGE", view.name),
        code: code::CONFLICT,
    })
}

/// The end of an upload, which fails unless the guest has succeeded. A guest reports a file that has become
/// shorter only after the end of its tar.
struct Confirmed(Option<oneshot::Receiver<()>>);

impl AsyncRead for Confirmed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(receiver) = &mut self.0 else { return Poll::Ready(Ok(())) };
        let result = ready!(Pin::new(receiver).poll(context));
        self.0 = None;
        Poll::Ready(result.map_err(|_| io::Error::other("the guest has not sent all files")))
    }
}
