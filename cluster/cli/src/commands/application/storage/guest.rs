//! The steps with which a guest copies data between its disks. The host never reads them.

use blixard_api::endpoint;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::VmView;
use blixard_api::volume::CreateVolume;
use blixard_manifest::local::folder::Folder;
use blixard_workflow::error::unless;
use serde_json::Value;

use crate::error::CliError;
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::remote::delivery;
use crate::remote::rescue::boot;
pub use crate::remote::rescue::stop;
use crate::remote::transfer::Count;

pub async fn start(context: &Context, vm: &VmView) -> Result<(), CliError> {
    Ok(context.client.call(endpoint::StartVm.at((&context.project, &vm.id.to_string()))).await.map(drop)?)
}

pub async fn update(context: &Context, vm: &VmView, patch: Value) -> Result<VmView, CliError> {
    Ok(context
        .client
        .update_vm(&context.project, &vm.id.to_string(), &patch, UpdateOptions::default())
        .await?)
}

/// Boots a stopped VM without its workload, and stops it when its mounts with `fill_from` are complete.
/// Those with a digest are offered their `folders`.
pub async fn fill(context: &Context, vm: &VmView, folders: &[Folder]) -> Result<(), CliError> {
    let id = vm.id.to_string();
    let view = boot(context, vm).await?;
    for folder in folders {
        if let Some(offer) = delivery::offer(&view.attachments, &folder.to) {
            let progress = Progress::start(context.output, &format!("comparing the files of {}", vm.name));
            let names = [context.vm(&vm.name), context.vm(&id)];
            delivery::send(context, names, folder, offer, &Count::new(&progress)).await?;
        }
    }
    stop(context, vm).await
}

/// Creates a volume unless it exists, and gives it room for a copy of this size.
pub async fn provide(context: &Context, request: &CreateVolume, size_mib: u64) -> Result<(), CliError> {
    let (client, project, name) =
        (&context.client, &context.project, request.name.as_deref().unwrap_or_default());
    let volume = match unless(404, client.call(endpoint::GetVolume.at((project, name))).await)? {
        Some(volume) => volume,
        None => client.call(endpoint::CreateVolume.at([project]).json(request)).await?,
    };
    if volume.size_mib < size_mib {
        client.grow_volume(project, name, size_mib).await?;
    }
    Ok(())
}
