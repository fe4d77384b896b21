//! Asks the cluster what exists of an application.

use crate::application::plan::Present;
use crate::application::wanted::{APP, Wanted};
use crate::error::CliError;
use crate::remote::context::Context;

/// Asks the cluster what exists. Each kind takes one request.
///
/// # Errors
/// The node does not answer, or refuses.
pub async fn present(context: &Context, wanted: &Wanted) -> Result<Present, CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    let label = [format!("{APP}={}", wanted.name)];
    let networks = async {
        if wanted.networks.is_empty() {
            Ok(vec![])
        } else {
            client.list_networks(project).await.map(|page| page.items)
        }
    };
    let volumes = async {
        if wanted.unmounted.is_empty() && wanted.volumes.iter().all(|volume| volume.size_mib.is_none()) {
            return Ok(vec![]);
        }
        client.list_named_volumes(project, &[]).await.map(|page| page.items)
    };
    let quota =
        async { if wanted.quota.is_none() { Ok(None) } else { client.quota(project).await.map(Some) } };
    let (vms, images, networks, volumes, quota) =
        futures::try_join!(client.list_vms(project, &label), client.list_images(), networks, volumes, quota)?;
    Ok(Present {
        vms: vms.items,
        images: images.items.into_iter().map(|image| (image.name, image.digest)).collect(),
        networks: networks.into_iter().map(|network| (network.name, network.ipv6_names)).collect(),
        volumes: volumes.into_iter().map(|volume| (volume.name, volume.size_mib)).collect(),
        quota: quota.map(|view| view.quota).unwrap_or_default(),
    })
}
