//! Lists named volumes, and waits for new ones.

use blixard_api::client::ClientError;
use blixard_api::volume::NamedVolume;

use super::context::Context;
use super::wait::ONE_WAIT;
use crate::error::{CliError, code};
use crate::units;

/// Waits until the node of a volume has created it.
pub async fn until_there(context: &Context, id: &str) -> Result<NamedVolume, CliError> {
    let volume = loop {
        match context.client.wait_volume(&context.project, id, ONE_WAIT).await {
            Err(error) if error.status() == Some(408) => {}
            other => break other?,
        }
    };
    match &volume.problem {
        Some(problem) if !volume.exists => Err(CliError::Vm {
            message: format!("{} cannot be made now: {problem}", volume.name),
            suggestion: format!(
                "its node tries again; blixard volume inspect {0} shows the result, blixard volume rm {0} gives up",
                volume.name
            ),
            code: code::ERROR,
        }),
        _ => Ok(volume),
    }
}

/// The named volumes of the project. Older nodes have none.
pub async fn named(context: &Context, labels: &[(String, String)]) -> Result<Vec<NamedVolume>, ClientError> {
    match context.client.list_named_volumes(&context.project, &units::show_labels(labels)).await {
        Err(error) if error.status() == Some(404) => Ok(Vec::new()),
        page => Ok(page?.items),
    }
}
