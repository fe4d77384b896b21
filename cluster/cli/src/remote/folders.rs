//! `run -v ./folder:/path`: files of this computer that a new VM gets a copy of before its workload starts.

use blixard_api::client::Stream;
use blixard_api::vm::VmView;
use blixard_copy::pack::{Source, pack};
use blixard_copy::place::Mode;
use blixard_copy::program::Request;
use blixard_vmm_api::guest::frame::Frame;
use blixard_workflow::wait::VmRef;
use tokio::sync::mpsc;

use super::context::Context;
use super::exec::{self, open};
use super::pump::{PumpError, converse};
use super::transfer::{self, Count};
use crate::error::CliError;
use crate::local::folder::Folder;
use crate::local::signals::interrupted;
use crate::output::progress::Progress;
use crate::units::show_bytes;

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
    let id = created.id.to_string();
    let vm = context.vm(&id);
    let result = tokio::select! {
        copied = copy(context, VmRef { name: &created.name, ..vm }, vm, folders, before_start) => copied.map(|()| true),
        () = interrupted() => Ok(false),
    };
    if !matches!(result, Ok(true)) {
        let removed = vm.client.delete_vm(vm.project, vm.name, true).await;
        if let Err(error) = removed {
            context.output.error(&error.into());
        }
    }
    result
}

async fn copy(
    context: &Context,
    named: VmRef<'_>,
    vm: VmRef<'_>,
    mut folders: Vec<Folder>,
    before_start: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    let progress = Progress::start(context.output, &format!("copying files into {}", named.name));
    let count = Count::new(&progress);
    // A folder comes before those in it, and would replace them.
    folders.sort_by(|one, other| one.to.cmp(&other.to));
    for folder in &folders {
        let source = Source::new(&folder.from, true);
        let request = Request::Receive { path: (&folder.to).into(), mode: Mode::Replace, keeps_owners: true };
        let stream = open(context, vm).await?;
        transfer::send(named, stream, &request, count.clone(), move |out| Ok(pack(&source, out)?)).await?;
    }
    let read_only =
        folders.iter().filter(|folder| folder.read_only).map(|folder| folder.to.clone()).collect();
    before_start.await?;
    begin(named, open(context, vm).await?, read_only).await?;
    progress.finish(&format!("copied {} into {}", show_bytes(count.get()), named.name));
    Ok(())
}

/// Lets the workload start.
async fn begin(vm: VmRef<'_>, stream: Stream, read_only: Vec<String>) -> Result<(), CliError> {
    let (_events, events) = mpsc::channel(1);
    let nothing = async |_, _: &[u8]| Ok(());
    let first = Frame::Begin(read_only);
    match converse(stream, &first, None::<tokio::io::Empty>, events, nothing).await {
        Ok(_) => Ok(()),
        Err(PumpError::Refused(_)) => Err(transfer::older(vm)),
        Err(error) => Err(exec::lost(vm, error).await),
    }
}
