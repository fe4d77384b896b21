//! `run -v ./folder:/path`: files of this computer that a new VM gets a copy of before its workload starts.

use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_copy::place::Mode;
use blixard_copy::program::Request;
use blixard_manifest::local::folder::Folder;
use blixard_vmm_api::guest::frame::{Frame, RefusalCode};
use blixard_workflow::wait::{DONE_TIME, VmRef};

use super::context::Context;
use super::delivery;
use super::exec::{self, open};
use super::pump::{self, PumpError};
use super::rescue::while_running;
use super::transfer::{self, Count};
use crate::error::{CliError, code};
use crate::exit::{ended, failed};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;
use crate::units::show_bytes;

/// How long a guest that refuses files may take to power off.
const END_TIME: Duration = Duration::from_secs(10);

/// Copies the folders into a VM that has just been created, and lets its workload start. If that fails, the
/// VM is removed, because it could never start. Returns false after Ctrl-C.
///
/// # Errors
/// A file cannot be copied, or the VM does not boot.
pub async fn provide(context: &Context, created: &VmView, folders: Vec<Folder>) -> Result<bool, CliError> {
    provide_then(context, created, folders, async { Ok(()) }).await
}

/// Like [`provide`], and runs `before_start` between the copy and the start of the workload.
pub async fn provide_then(
    context: &Context,
    created: &VmView,
    folders: Vec<Folder>,
    before_start: impl Future<Output = Result<(), CliError>>,
) -> Result<bool, CliError> {
    if folders.is_empty() {
        return Ok(true);
    }
    let result = tokio::select! {
        copied = copy(context, created, &folders, before_start) => copied.map(|()| true),
        () = interrupted() => Ok(false),
    };
    if !matches!(result, Ok(true)) {
        discard(context, created).await;
    }
    result
}

/// Removes a new VM that has not got its files.
pub async fn discard(context: &Context, created: &VmView) {
    if let Err(error) = context
        .client
        .call(
            endpoint::DeleteVm
                .at((&context.project, &created.id.to_string()))
                .flag("force", true)
                .flag("volumes", true),
        )
        .await
    {
        context.output.error(&error.into());
    }
}

/// Sends a started VM the files that its copies lack, and lets its workload start. It can be repeated.
pub async fn deliver(context: &Context, view: &VmView, folders: &[Folder]) -> Result<(), CliError> {
    copy(context, view, folders, async { Ok(()) }).await
}

/// Like [`deliver`]. A stopped VM boots without its workload for that.
pub async fn deliver_to_any(context: &Context, view: &VmView, folders: &[Folder]) -> Result<(), CliError> {
    let work = async || deliver(context, view, folders).await.map(|()| 0);
    if folders.is_empty() || while_running(context, &[view.name.as_str()], work).await? == 0 {
        return Ok(());
    }
    Err(CliError::Vm {
        message: "interrupted while files were copied".into(),
        suggestion: "repeat the command".into(),
        code: code::INTERRUPTED,
    })
}

async fn copy(
    context: &Context,
    view: &VmView,
    folders: &[Folder],
    before_start: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    let id = view.id.to_string();
    let (named, vm) = (context.vm(&view.name), context.vm(&id));
    let progress = Progress::start(context.output, &format!("copying files into {}", named.name));
    let count = Count::new(&progress);
    // A folder that is copied in place would replace those in it.
    let mut folders = Vec::from_iter(folders);
    folders.sort_by(|one, other| one.to.cmp(&other.to));
    let whole = async {
        for folder in &folders {
            if let Some(offer) = delivery::offer(&view.attachments, &folder.to) {
                delivery::send(context, [named, vm], folder, offer, &count).await?;
            } else if blixard_api::upgrade::spelling::typed(&view.spec).awaits_files {
                let original = folder.original()?;
                let request =
                    Request::Receive { path: (&folder.to).into(), mode: Mode::Replace, keeps_owners: true };
                let stream = open(context, vm).await?;
                transfer::send(named, stream, &request, count.clone(), move |out| {
                    Ok(original.pack(&|_| true, out)?)
                })
                .await?;
            }
        }
        let read_only = folders.iter().filter(|it| it.read_only).map(|it| it.to.clone()).collect();
        before_start.await?;
        begin(named, open(context, vm).await?, read_only).await
    };
    match whole.await {
        Ok(()) => progress.finish(&format!("copied {} into {}", show_bytes(count.get()), named.name)),
        Err(error) => return unless_done(vm, view, error).await,
    }
    Ok(())
}

/// A guest that has all its files does not wait, so a short workload may end during the delivery.
async fn unless_done(vm: VmRef<'_>, view: &VmView, error: CliError) -> Result<(), CliError> {
    if view.attachments.copies.iter().any(|copy| copy.digest.is_some()) || !view.attachments.awaits_copies() {
        return Err(error);
    }
    match vm.wait(&["stopped", "failed"], Some(END_TIME)).await {
        Ok(now) if now.workload.is_some() => Ok(()),
        Ok(now) if ended(&now) => Err(failed(&now)),
        _ => Err(error),
    }
}

/// Lets the workload start.
async fn begin(vm: VmRef<'_>, stream: Stream, read_only: Vec<String>) -> Result<(), CliError> {
    match pump::request(stream, Frame::Begin(read_only), &mut Vec::new()).await {
        // The caller learns from the ended VM why its program has not started.
        Ok(exit) if exit.shell_code() != 0 => {
            Ok(vm.wait(&["stopped", "failed"], Some(DONE_TIME)).await.map(drop)?)
        }
        Ok(_) => Ok(()),
        Err(PumpError::Refused(refusal)) if refusal.code == RefusalCode::UnknownRequest => {
            Err(transfer::older(vm))
        }
        Err(error) => Err(exec::lost(vm, error).await),
    }
}
