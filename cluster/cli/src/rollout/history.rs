//! What was applied before. The cluster keeps it, so that `apply --rollback` works on any computer.

use std::collections::BTreeMap;

use blixard_api::application::{CONTENT_BYTES_MAX, KeepRevision, Revision};
use blixard_api::client::ClientError;

use crate::application::revision::{Kept, restored};
use crate::application::wanted::{APP, SERVICE, Wanted};
use crate::error::{CliError, code};
use crate::remote::context::Context;

/// Stores what is being applied as the newest revision. Until it is complete, a rollback uses the revision
/// before it.
///
/// # Errors
/// The node does not answer.
pub async fn keep(context: &Context, wanted: &Wanted, complete: bool) -> Result<(), CliError> {
    let (client, project, name) = (&context.client, context.project.as_str(), wanted.name.as_str());
    let mut digests = BTreeMap::new();
    if complete {
        for vm in client.list_vms(project, &[format!("{APP}={name}")]).await?.items {
            let service = vm.spec.labels.get(SERVICE).cloned().unwrap_or_default();
            digests.entry(service).or_insert(vm.image_digest);
        }
    }
    let (together, inactive) = (wanted.together, wanted.inactive.clone());
    let records_data = !wanted.is_data_unknown;
    let kept = Kept { together, inactive, digests, records_data, wanted: wanted.clone() };
    let content = serde_json::to_string(&kept)
        .map_err(|error| CliError::local("cannot encode what is applied", error.into()))?;
    // An empty revision stands for one that is too large, so that a rollback does not skip it.
    let content = Some(content).filter(|content| content.len() <= CONTENT_BYTES_MAX).unwrap_or_default();
    match client.keep_revision(project, name, &KeepRevision { complete, content }).await {
        // The next `apply` keeps it.
        Err(error @ ClientError::Refused(_)) if error.retryable() => Ok(()),
        // A cluster with a lower feature level keeps nothing. What it may have is older than it seems.
        Err(ClientError::Refused(_)) => {
            let _refused = client.forget_application(project, name).await;
            Ok(())
        }
        other => Ok(other?),
    }
}

/// Whether the cluster knows what was applied last, and that it was completed. `scale` needs that.
///
/// # Errors
/// The node does not answer.
pub async fn is_kept(context: &Context, name: &str) -> Result<bool, CliError> {
    match context.client.application(&context.project, name).await {
        // An older node keeps nothing.
        Err(ClientError::Refused(_)) => Ok(true),
        known => Ok(known?.revisions.first().is_some_and(|newest| newest.complete)),
    }
}

/// What was applied before the present state.
///
/// # Errors
/// It is not known.
pub async fn before(context: &Context, name: &str) -> Result<Wanted, CliError> {
    let known = context.client.application(&context.project, name).await?;
    match (known.revisions.get(1), known.revisions.first()) {
        (Some(revision), _) => restore(context, revision).await,
        (None, Some(_)) => Err(unknown(&format!("the application {name:?} has no earlier revision"))),
        (None, None) => Err(unknown(&format!("the cluster has kept nothing of an application {name:?}"))),
    }
}

/// What was applied last.
///
/// # Errors
/// It is not known, or was not completed.
pub async fn newest(context: &Context, name: &str) -> Result<Wanted, CliError> {
    let known = context.client.application(&context.project, name).await?;
    match known.revisions.first() {
        Some(revision) if revision.complete => restore(context, revision).await,
        Some(_) => Err(unknown(&format!("the last change of {name:?} was not completed"))),
        None => Err(unknown(&format!("the cluster has kept nothing of an application {name:?}"))),
    }
}

fn unknown(why: &str) -> CliError {
    CliError::Vm {
        message: format!("{why}, so its file is needed"),
        suggestion: "blixard apply -f FILE, with the version of the file that you want".into(),
        code: code::NOT_FOUND,
    }
}

async fn restore(context: &Context, revision: &Revision) -> Result<Wanted, CliError> {
    if revision.content.is_empty() {
        return Err(unknown("what was applied then was too large to be kept"));
    }
    let kept: Kept = serde_json::from_str(&revision.content)
        .map_err(|_| unknown("another version of blixard has applied what is kept"))?;
    let images = context.client.list_images().await?.items;
    let images = images.into_iter().map(|image| (image.name, image.digest)).collect();
    Ok(restored(kept, &images))
}
