//! Lists named volumes, and waits for new ones.

use blixard_api::client::ClientError;
use blixard_api::volume::NamedVolume;
use blixard_workflow::wait::wait_for_volume;

use super::context::Context;
use crate::error::CliError;
use crate::units;

/// Waits until the node of a volume has created it.
pub async fn until_there(context: &Context, id: &str) -> Result<NamedVolume, CliError> {
    Ok(wait_for_volume(&context.client, &context.project, id).await?)
}

/// The named volumes of the project. Older nodes have none.
pub async fn named(context: &Context, labels: &[(String, String)]) -> Result<Vec<NamedVolume>, ClientError> {
    match context.client.list_named_volumes(&context.project, &units::show_labels(labels)).await {
        Err(error) if error.status() == Some(404) => Ok(Vec::new()),
        page => Ok(page?.items),
    }
}
