//! `commit`: makes an image from the files and the settings of a VM.

use blixard_api::endpoint;
use clap::Args;

use crate::error::CliError;
use crate::options::vm::VmArg;
use crate::output::results::created;
use crate::remote::commit::change::Change;
use crate::remote::commit::{Commit, Wanted};
use crate::remote::context::Context;
use crate::remote::images::{owner, warn_if_hidden};
use crate::remote::rescue::while_running;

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
    let CommitOptions { change, author, message, common, no_pause, vm, image } = options;
    crate::local::upload::check_name(image)?;
    let view = context.client.call(endpoint::GetVm.at((&context.project, &vm.vm))).await?;
    let wanted = Wanted {
        changes: change,
        author: author.as_deref(),
        message: message.as_deref(),
        no_pause: *no_pause,
    };
    let commit = Commit::prepare(context, &view, wanted).await?;
    let work = async || {
        let image = commit.import(context, owner(context, *common), image).await?;
        warn_if_hidden(context, &image).await;
        created(context.output, &image, &image.name)
    };
    while_running(context, &[&view.id.to_string()], work).await
}
