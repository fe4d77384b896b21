//! What was applied before. The cluster keeps it, so that `apply --rollback` works on any computer.

use blixard_api::application_spec::ApplicationSpec;
use blixard_api::endpoint;
use blixard_workflow::{revision, survey};

use crate::error::CliError;
use crate::remote::context::Context;

/// A wanted state, and warnings about it.
type Restored = (ApplicationSpec, Vec<String>);

/// What a rollback goes to.
pub async fn before(context: &Context, name: &str) -> Result<Restored, CliError> {
    let known = context.client.call(endpoint::GetApplication.at((&context.project, name))).await?;
    if revision::repeats_rollback(&known) {
        context.note("This repeats an interrupted rollback. Another rollback would undo it.");
    }
    let revision = revision::previous(&known)?;
    Ok(revision::restore(&revision, &survey::images(&context.client, &context.project).await?)?)
}

/// What was applied last.
pub async fn newest(context: &Context, name: &str) -> Result<Restored, CliError> {
    let known = context.client.call(endpoint::GetApplication.at((&context.project, name))).await?;
    Ok(revision::restore(
        revision::newest(&known)?,
        &survey::images(&context.client, &context.project).await?,
    )?)
}
