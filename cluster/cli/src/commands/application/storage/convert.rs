//! Turns a volume into a shared one. A host never mounts a file system that a guest has written, so a guest
//! copies the files to a new volume. That takes the place of the old one in one step, and only when it is
//! complete. The old one becomes a kept disk.

use blixard_api::attachments::{Attachments, Mount};
use blixard_api::endpoint;
use blixard_api::storage::LOCAL;
use blixard_api::vm::{CreateVm, VmSpec, VmView};
use blixard_api::volume::{CreateVolume, NamedVolume, VolumeSource};
use blixard_workflow::error::unless;
use blixard_workflow::exit::runs;
use blixard_workflow::wait::DONE_TIME;
use serde_json::json;

use super::guest;
use super::site::Site;
use crate::error::CliError;
use crate::remote::context::{Context, new_id};
use crate::remote::{pull, volumes};

/// Label of the temporary VM and volume, with the name of the volume that they copy.
const COPY_OF: &str = "blixard.shared-copy";

/// `model` has an image and a kernel with which a guest boots.
pub async fn to_shared(
    context: &Context,
    volume: &NamedVolume,
    model: &VmSpec,
    site: &Site,
) -> Result<(), CliError> {
    context.note(&format!(
        "Copying the volume {} to a shared one; its VMs stop meanwhile, and the old one becomes a kept disk.",
        volume.name
    ));
    let (client, project) = (&context.client, &context.project);
    let size_mib = (!volume.grows).then_some(volume.size_mib);
    let successor =
        CreateVolume { size_mib, shared: true, replace: true, ..CreateVolume::new(new_id()?, &volume.name) };
    if volume.node.is_none() {
        return Ok(client.call(endpoint::CreateVolume.at([project]).json(&successor)).await.map(drop)?);
    }
    pull::unless_known(context, &model.image).await?;
    let name = format!("copy-{}", volume.id).to_lowercase();
    let labels = [(COPY_OF.to_owned(), volume.name.clone())].into();
    let temporary = CreateVolume { size_mib, shared: true, labels, ..CreateVolume::new(new_id()?, &name) };
    guest::provide(context, &temporary, volume.size_mib).await?;

    let uses_it = |vm: &&VmView| vm.attachments.mounts.iter().any(|mount| mount.volume == volume.name);
    let users: Vec<&VmView> = site.vms.values().filter(uses_it).collect();
    let converted = async {
        for vm in &users {
            guest::stop(context, vm).await?;
            // Its kernel may lack the modules for a shared volume, which the newest import has.
            guest::update(context, vm, json!({ "spec": { "kernel": vm.spec.kernel } })).await?;
        }
        let copier = client.create_stopped_vm(project, &copier(&name, volume, model)?).await?;
        guest::fill(context, &copier, &[]).await?;
        let request = CreateVolume { copy_of: Some(VolumeSource::Volume(name.clone())), ..successor };
        client.call(endpoint::CreateVolume.at([project]).json(&request)).await?;
        volumes::until_there(context, &request.id.to_string()).await.map(drop)
    };
    let mut result = converted.await.and(tidy(context, &volume.name).await);
    for vm in users.into_iter().filter(|vm| runs(vm) && !vm.rescue) {
        result = result.and(guest::start(context, vm).await);
    }
    result
}

/// The VM `name`, which copies a volume to the one with its own name.
fn copier(name: &str, volume: &NamedVolume, model: &VmSpec) -> Result<CreateVm, CliError> {
    let mount = |volume: &str, path: &str| Mount {
        volume: volume.into(),
        path: path.into(),
        no_copy: true,
        ..Mount::default()
    };
    // A read-only mount would miss what is only in the journal.
    let old = mount(&volume.name, "/volume-a");
    let new = Mount { fill_from: Some(old.path.clone()), ..mount(name, "/volume-b") };
    let spec = VmSpec {
        storage: Some(LOCAL.into()),
        kernel: model.kernel.clone(),
        network: Some("none".into()),
        command: Some(vec!["true".into()]),
        labels: [(COPY_OF.to_owned(), volume.name.clone())].into(),
        ..VmSpec::of_image(&model.image)
    };
    let attachments = Attachments { mounts: vec![old, new], ..Attachments::default() };
    Ok(CreateVm {
        id: new_id()?.untyped(),
        name: Some(name.into()),
        spec,
        attachments,
        chose_node_loss: false,
    })
}

/// Removes what interrupted conversions of the chosen volumes have left. Returns whether there was any.
pub async fn tidy_all(
    context: &Context,
    site: &Site,
    is_own: impl Fn(&NamedVolume) -> bool,
) -> Result<bool, CliError> {
    let originals = site.volumes.values().filter_map(|copy| site.volumes.get(copy.labels.get(COPY_OF)?));
    let originals: Vec<&NamedVolume> = originals.filter(|volume| is_own(volume)).collect();
    for volume in &originals {
        volumes::until_there(context, &volume.name).await?;
        tidy(context, &volume.name).await?;
    }
    Ok(!originals.is_empty())
}

/// The cluster refuses to delete the temporary volume while it is being cloned.
async fn tidy(context: &Context, volume: &str) -> Result<(), CliError> {
    let (client, project, label) = (&context.client, &context.project, [format!("{COPY_OF}={volume}")]);
    for vm in client.call(endpoint::ListVms.at([project]).labelled(&label)).await?.items {
        let id = vm.id.to_string();
        unless(
            404,
            client
                .call(endpoint::DeleteVm.at((project, &id)).flag("force", true).flag("volumes", true))
                .await,
        )?;
        context.vm(&id).wait_gone(DONE_TIME).await?;
    }
    for copy in client.call(endpoint::ListVolumes.at([project]).labelled(&label)).await?.items {
        client.call(endpoint::DeleteVolume.at((project, &copy.id.to_string())).unread()).await?;
    }
    Ok(())
}
