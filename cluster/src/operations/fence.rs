//! Makes all commands of a call depend on the version of a resource. A rollout uses this, so that the state
//! refuses the late commands of an old leader, or of a rollout that was replaced.

use std::sync::Arc;

use super::conditions::only_if;
use crate::state::application::rollout::RolloutRecord;
use crate::state::{Command, Expected, Resource};

tokio::task_local! {
    /// The fence of the call that the current task serves.
    pub(super) static FENCE: Option<Fence>;
}

/// A resource, and the version that it must have.
#[derive(Debug, Clone)]
pub struct Fence(Arc<(Resource, u64)>);

impl Fence {
    /// The fence that holds until this rollout advances or is replaced.
    pub(crate) fn of(record: &RolloutRecord) -> Self {
        Self(Arc::new((Resource::Rollout(record.project.clone(), record.name().to_owned()), record.fence)))
    }

    /// The command with this condition.
    pub(crate) fn around(&self, command: Command) -> Command {
        let (resource, version) = &*self.0;
        only_if(Some(Expected::Version(*version)), resource.clone(), command)
    }
}

/// The command with the condition of the current call, if that has a fence.
pub(super) fn fenced(command: Command) -> Command {
    match FENCE.try_with(Option::clone) {
        // A kept response belongs to work that is done already.
        Ok(Some(fence)) if !matches!(command, Command::KeepResponse(_)) => fence.around(command),
        _ => command,
    }
}
