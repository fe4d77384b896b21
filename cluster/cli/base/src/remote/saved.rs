//! Shows the files of a snapshot or backup in a temporary VM. Its guest asks for the blocks that it needs,
//! and this command carries them. The VM's time to live covers a command that is killed.

use std::path::Path;
use std::time::Duration;

use blixard_api::expiry::{Expiry, ExpiryAction, RenewVm};
use blixard_api::health::HealthSpec;
use blixard_api::labels::BUILDER_LABEL;
use blixard_api::removal::AutoRemove;
use blixard_api::saved::SavedFiles;
use blixard_api::vm::{CreateVm, VmSpec};
use blixard_api::{VmId, endpoint, moment};
use blixard_copy::saved::{Step, Tree};
use blixard_vmm_api::guest::REST;
use tokio::io::AsyncWriteExt;

use super::context::{Context, new_id};
use super::{exec, transfer};
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;

const PURPOSE: &str = "read saved disks";
/// The memory of the VM, and what each disk adds for its cache and its journal.
const MEMORY_MIB: u32 = 160;
const DISK_MEMORY_MIB: u32 = 96;
const TTL_MS: u64 = 60_000;
const RENEWAL_PAUSE: Duration = Duration::from_secs(15);

/// Whether this names a snapshot or a backup. No VM has an `@` in its name.
pub fn is_saved(name: &str) -> bool {
    name.contains('@')
}

/// The refusal to change one.
pub fn unchangeable(name: &str) -> CliError {
    CliError::Usage {
        message: format!("{name} is a snapshot or a backup, so its files can only be read"),
        suggestion: format!("blixard cp {name}:/PATH DESTINATION, or: blixard file ls {name}:/"),
    }
}

/// Does `work` with the name of a VM that shows the saved files, until Ctrl-C. It will read `path`.
pub async fn while_shown(
    context: &Context,
    name: &str,
    path: &Path,
    work: impl AsyncFnOnce(&str) -> Result<u8, CliError>,
) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    let files = client.call(endpoint::GetSavedFiles.at((project, name))).await?;
    check_path(context, name, &files, &Path::new("/").join(path))?;
    let request = reader(new_id()?.untyped(), &image(context, &files).await?, files.disks.len());
    let (id, vm) = (request.id.to_string(), request.name.clone().unwrap_or_default());
    let whole = async {
        let progress = Progress::start(context.output, &format!("opening {name}"));
        client.create_vm(project, &request).await?;
        context.vm(&id).wait_ready(None, &progress).await?;
        let disks = files.disks.iter().enumerate().map(|(number, disk)| carry(context, &vm, number, disk));
        let shown = async {
            let (stream, step) = (exec::open(context, context.vm(&id)).await?, show(&files, path).to_args());
            let ignore = async |_: &[u8]| Ok(());
            transfer::run_with(context.vm(&vm), stream, (step, PURPOSE), None::<tokio::io::Empty>, ignore)
                .await?;
            drop(progress);
            context.note(&format!("These files are from {}.", moment::show(files.at_ms)));
            work(&vm).await
        };
        let mut disks = Box::pin(futures::future::try_join_all(disks));
        tokio::select! {
            Err(error) = &mut disks => Err(error),
            result = shown => match result {
                // The guest's kernel only knows that a read has failed.
                Err(error) => Err(match tokio::time::timeout(Duration::from_millis(200), disks).await {
                    Ok(Err(cause)) => cause,
                    _ => error,
                }),
                done => done,
            },
        }
    };
    let renewals = async {
        loop {
            tokio::time::sleep(RENEWAL_PAUSE).await;
            // The work itself reports a lost node or VM.
            client.call(endpoint::RenewVm.at((project, &id)).json(&RenewVm::default())).await.ok();
        }
    };
    let result = tokio::select! {
        result = whole => result,
        () = interrupted() => Ok(code::INTERRUPTED),
        never = renewals => never,
    };
    // Otherwise it expires.
    client.call(endpoint::DeleteVm.at((project, &id)).flag("force", true).flag("volumes", true)).await.ok();
    result.map_err(|error| renamed(error, &vm, name))
}

/// The temporary VM is gone when the user reads the error.
fn renamed(mut error: CliError, vm: &str, name: &str) -> CliError {
    let texts = match &mut error {
        CliError::Vm { message, suggestion, .. } => vec![message, suggestion],
        CliError::Local { what, .. } => vec![what],
        _ => vec![],
    };
    for text in texts {
        *text = text.replace(&format!("VM {vm:?}"), name).replace(&format!("{vm}:"), &format!("{name}:"));
    }
    error
}

/// Refuses a path that was not saved. The VM would show what the image has there.
fn check_path(context: &Context, name: &str, files: &SavedFiles, path: &Path) -> Result<(), CliError> {
    let around = files.mounts.iter().filter(|mount| path.starts_with(&mount.path));
    if let Some(mount) = around.max_by_key(|mount| mount.path.len()).filter(|mount| mount.disk.is_none()) {
        return Err(CliError::Vm {
            message: format!("{name} lacks the mount {}", mount.path),
            suggestion: "blixard snapshot ls and blixard backup ls show what its volume has".into(),
            code: code::NOT_FOUND,
        });
    }
    for mount in files.mounts.iter().filter(|it| it.disk.is_none() && Path::new(&it.path).starts_with(path)) {
        context.output.note(&format!("{name} lacks the mount {}.", mount.path));
    }
    files.notes.iter().for_each(|note| context.output.note(note));
    Ok(())
}

/// The guest runs nothing of its image, so any will do for a plain volume.
async fn image(context: &Context, files: &SavedFiles) -> Result<String, CliError> {
    if let Some(image) = &files.image {
        return Ok(image.clone());
    }
    let images = context.client.list_images(&context.project).await?.items;
    images.into_iter().min_by_key(|image| image.size_bytes).map(|image| image.name).ok_or_else(|| {
        CliError::Vm {
            message: "a VM reads the files, and the cluster has no image for one".into(),
            suggestion: "blixard pull busybox".into(),
            code: code::NOT_FOUND,
        }
    })
}

fn reader(id: VmId, image: &str, disks: usize) -> CreateVm {
    let spec = VmSpec {
        memory_mib: MEMORY_MIB.saturating_add(DISK_MEMORY_MIB.saturating_mul(disks.try_into().unwrap_or(0))),
        entrypoint: Some(REST.map(str::to_owned).into()),
        command: Some(Vec::new()),
        cwd: Some("/".into()),
        user: Some("0".into()),
        network: Some("none".into()),
        storage: Some(blixard_api::storage::LOCAL.into()),
        standby_ms: Some(0),
        health: Some(HealthSpec { command: Some(Vec::new()), ..HealthSpec::default() }),
        // Restores leave out such VMs.
        labels: [(BUILDER_LABEL.into(), "reader".into())].into(),
        auto_remove: Some(AutoRemove::default()),
        expiry: Some(Expiry { ttl_ms: TTL_MS, action: ExpiryAction::Remove }),
        ..VmSpec::of_image(image)
    };
    let name = Some(format!("blixard-reader-{id}").to_lowercase());
    CreateVm { id, name, spec, attachments: Default::default(), chose_node_loss: false }
}

fn show(files: &SavedFiles, path: &Path) -> Step {
    Step::Show(Tree {
        disks: files.disks.len(),
        is_over_image: files.image.is_some(),
        wanted: path.to_string_lossy().into_owned(),
        mounts: files.mounts.iter().map(|it| (it.path.clone(), it.disk, it.subpath.clone())).collect(),
    })
}

/// Connects a disk to the guest. This ends only with a failure.
async fn carry(context: &Context, vm: &str, number: usize, disk: &str) -> Result<(), CliError> {
    let (vm, step) = (context.vm(vm), Step::Attach(number).to_args());
    let (blocks, mut requests) = tokio::io::split(context.client.read_saved_disk(vm.project, disk).await?);
    let ask = async |bytes: &[u8]| {
        // The guest reports why the node has ended the stream.
        let _ended = async { requests.write_all(bytes).await.and(requests.flush().await) }.await;
        Ok(())
    };
    transfer::run_with(vm, exec::open(context, vm).await?, (step, PURPOSE), Some(blocks), ask).await
}
