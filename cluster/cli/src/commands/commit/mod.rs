//! `commit`: makes an image from the files and the settings of a VM.

mod change;
mod settings;

use std::io;
use std::pin::Pin;
use std::task::{self, Poll, ready};

use blixard_api::client::Upload;
use blixard_api::endpoint;
use blixard_api::image::{COMMON, ImageConfig, ImageView};
use blixard_api::vm::{VmSpec, VmView};
use blixard_copy::program::{NAME, ROOT_WORD, STILL_ROOT_WORD};
use clap::Args;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::oneshot;

use crate::error::{CliError, code};
use crate::exit::ended;
use crate::local::upload::check_name;
use crate::options::vm::VmArg;
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::exec::open;
use crate::remote::images::{self, import_upload, warn_if_hidden};
use crate::remote::rescue::while_running;
use crate::remote::transfer;
use change::Change;

/// Bytes from the guest that may wait until they are uploaded.
const BETWEEN: usize = 1 << 20;

/// Options of `commit`.
#[derive(Debug, Args)]
pub struct CommitOptions {
    /// Instruction of a Dockerfile that changes a setting of the image; can be repeated
    ///
    /// CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, STOPSIGNAL, USER, VOLUME and WORKDIR are allowed.
    #[arg(short, long, value_name = "INSTRUCTION")]
    pub change: Vec<Change>,
    /// Author, for the label org.opencontainers.image.authors
    #[arg(short, long, value_name = "TEXT")]
    pub author: Option<String>,
    /// Description, for the label org.opencontainers.image.description
    #[arg(short, long, value_name = "TEXT")]
    pub message: Option<String>,
    /// Let all projects use the image
    ///
    /// Their users can then read its files and its environment variables.
    #[arg(long)]
    pub common: bool,
    /// Make the image even if the workload changes files meanwhile
    #[arg(long)]
    pub no_pause: bool,
    #[command(flatten)]
    pub vm: VmArg,
    /// Name of the image; if another image has it, it refers to the new one from then on
    pub image: String,
}

/// `commit`.
pub async fn commit(context: &Context, options: &CommitOptions) -> Result<u8, CliError> {
    check_name(&options.image)?;
    let view = context.client.call(endpoint::GetVm.at((&context.project, &options.vm.vm))).await?;
    let (spec, digest) = match &view.running {
        Some(running) => (&running.spec, &running.image_digest),
        None => (&view.spec, &view.image_digest),
    };
    let mut config = settings::of_vm(image_config(context, &view, spec, digest).await?, spec);
    change::apply(&options.change, &mut config)?;
    for (label, text) in [("authors", &options.author), ("description", &options.message)] {
        config.labels.extend(text.clone().map(|text| (format!("org.opencontainers.image.{label}"), text)));
    }
    let first = blixard_images::config_entry(&settings::for_import(config));
    let id = view.id.to_string();
    let word = if options.no_pause || ended(&view) { ROOT_WORD } else { STILL_ROOT_WORD };
    let work = async || {
        let image = import(context, options, &id, word, first).await?;
        warn_if_hidden(context, &image).await;
        created(context.output, &image, &image.name)
    };
    while_running(context, &[&id], work).await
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

/// Uploads `first`, and then the files of the VM while its guest reads them.
async fn import(
    context: &Context,
    options: &CommitOptions,
    id: &str,
    word: &str,
    first: Vec<u8>,
) -> Result<ImageView, CliError> {
    let stream = open(context, context.vm(id)).await?;
    let (mut pipe, end) = tokio::io::duplex(BETWEEN);
    let (confirm, confirmed) = oneshot::channel();
    let read = async move {
        let args = vec![NAME.to_owned(), word.to_owned()];
        // If the upload has ended, it has the reason.
        let take = async |bytes: &[u8]| match pipe.write_all(bytes).await {
            Ok(()) => Ok(()),
            Err(_) => std::future::pending().await,
        };
        let vm = context.vm(&options.vm.vm);
        transfer::run_with(vm, stream, (args, "make an image"), None::<tokio::io::Empty>, take).await?;
        drop(pipe);
        let _has_ended = confirm.send(());
        std::future::pending().await
    };
    let owner = if options.common { COMMON } else { context.project.borrowed() };
    let upload = Upload::new(io::Cursor::new(first).chain(end).chain(Confirmed(Some(confirmed))));
    tokio::select! {
        biased;
        failed = read => failed,
        image = import_upload(context, owner, &options.image, upload) => image,
    }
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
