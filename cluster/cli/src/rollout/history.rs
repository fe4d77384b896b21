//! What was applied before. The cluster keeps it, so that `apply --rollback` works on any computer.

use blixard_api::application_spec::ApplicationSpec;
use blixard_api::rollout::{Goal, RolloutView};
use blixard_workflow::{revision, survey};

use crate::error::CliError;
use crate::remote::context::Context;

/// A wanted state, and warnings about it.
type Restored = (ApplicationSpec, Vec<String>);

/// What a rollback goes to.
pub async fn before(context: &Context, name: &str) -> Result<Restored, CliError> {
    let known = context.client.application(&context.project, name).await?;
    // The user has not seen its result, so this command is a repetition and must not undo it.
    let is_unseen = |last: &RolloutView| {
        last.goal == Goal::Rollback && last.ended_at_ms.is_some() && last.error.is_none() && !last.reported
    };
    let revision = if known.rollout.as_ref().is_some_and(is_unseen) {
        context.note("The cluster has completed an interrupted rollback. Another rollback would undo it.");
        revision::newest(&known)?
    } else {
        revision::previous(&known)?
    };
    Ok(revision::restore(revision, &survey::images(&context.client).await?)?)
}

/// What was applied last.
pub async fn newest(context: &Context, name: &str) -> Result<Restored, CliError> {
    let known = context.client.application(&context.project, name).await?;
    Ok(revision::restore(revision::newest(&known)?, &survey::images(&context.client).await?)?)
}
