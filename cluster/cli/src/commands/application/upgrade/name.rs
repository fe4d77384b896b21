//! Notices if the same files named another application in version 0.1.0.

use blixard_api::application::APP_LABEL;
use blixard_api::endpoint;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::error::unless;
use blixard_workflow::survey;

use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::remote::shares::shell_word;

/// Checks that an upgrade does not start an application a second time, with new volumes.
///
/// # Errors
/// It exists only with the name that version 0.1.0 gave it.
pub async fn check(context: &Context, wanted: &Wanted) -> Result<(), CliError> {
    let (new, Some(old)) = (&wanted.name, &wanted.former_name) else { return Ok(()) };
    if !exists(context, old).await? || exists(context, new).await? {
        return Ok(());
    }
    Err(CliError::Vm {
        message: format!(
            "nothing was changed: these files name the application {new}, and version 0.1.0 called it {old}"
        ),
        suggestion: format!(
            "to keep its data, change the name to {old} or use -p {old}; for a second application, use -p {} \
             once",
            wanted.compose_name.as_deref().map_or_else(|| new.clone(), shell_word)
        ),
        code: code::CONFLICT,
    })
}

async fn exists(context: &Context, application: &str) -> Result<bool, CliError> {
    let (client, project, label) = (&context.client, &context.project, format!("{APP_LABEL}={application}"));
    let volumes = unless(403, client.call(endpoint::ListVolumes.at([project]).labelled(&[label])).await)?;
    Ok(volumes.is_some_and(|page| !page.items.is_empty())
        || !survey::vms(client, project, application).await?.is_empty())
}
