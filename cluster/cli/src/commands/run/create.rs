//! `create`: like `run -d`, but the VM does not start.

use blixard_api::vm::{CreateVm, VmView};
use blixard_manifest::local::folder::Folder;
use clap::{Arg, Args};

use crate::error::CliError;
use crate::options::run::RunOptions;
use crate::options::wait::StartWait;
use crate::remote::context::Context;
use crate::remote::folders;
use crate::remote::pull::with_image;

/// Options of `create`. Those that only `run` has are parsed too, so that their refusal has a next step.
#[derive(Debug, Args)]
#[command(mut_args = adapt_help)]
pub struct CreateOptions {
    #[command(flatten)]
    run: RunOptions,
}

fn adapt_help(option: Arg) -> Arg {
    let help = match option.get_id().as_str() {
        "detach" | "raw" | "wait" | "timeout" => return option.hide(true),
        _ if option.get_help_heading() == Some("Jobs") => return option.hide(true),
        "interactive" | "tty" => "Run the command on the VM's console, for `blixard attach`",
        _ => return option,
    };
    option.help(help).long_help(None::<&str>)
}

impl CreateOptions {
    /// The options with which `run` creates the VM and returns.
    pub fn for_run(self) -> Result<RunOptions, CliError> {
        let Self { run } = self;
        let needs_start =
            run.detach || run.raw || run.wait == Some(StartWait::Ready) || run.timeout.is_some();
        let (what, instead) = if needs_start {
            ("has no -d, --raw, --wait or --timeout", "leave them out; blixard start VM")
        } else if run.job.settings().is_some() {
            ("cannot create a job", "blixard run with the same options")
        } else {
            return Ok(RunOptions { detach: true, stopped: true, wait: Some(StartWait::None), ..run });
        };
        Err(CliError::Usage {
            message: format!("`create` starts no VM, so it {what}"),
            suggestion: instead.into(),
        })
    }
}

/// Creates the VM with the copies of these folders.
pub async fn stopped(
    context: &Context,
    options: &RunOptions,
    request: CreateVm,
    copied: &[Folder],
) -> Result<VmView, CliError> {
    // The stop after the copy would remove a VM with `--rm`.
    if !copied.is_empty() && options.rm {
        return Err(CliError::Usage {
            message: "`create` cannot copy a folder with --rm".into(),
            suggestion: "blixard run with the same options".into(),
        });
    }
    let created = submit(context, options, request).await?;
    let delivered = folders::deliver_to_any(context, &created, copied).await;
    if delivered.is_err() {
        folders::discard(context, &created).await;
    }
    delivered.map(|()| created)
}

/// Creates the VM, and pulls its image first if necessary.
async fn submit(context: &Context, options: &RunOptions, request: CreateVm) -> Result<VmView, CliError> {
    let submit = async |image: String| {
        let mut request = request.clone();
        request.spec.image = image;
        context.client.create_stopped_vm(&context.project, &request).await
    };
    with_image(context, options.pull, options.platform.clone(), &request.spec.image, submit).await
}
