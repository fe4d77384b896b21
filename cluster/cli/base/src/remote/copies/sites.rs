//! The two clusters of a copy.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::storage::LOCAL;

use crate::error::{CliError, code};
use crate::local::contexts::Contexts;
use crate::local::signals::interrupted;
use crate::options::copy::{Destination, DiskOptions};
use crate::remote::choice::Wishes;
use crate::remote::context::Context;

/// Longest time for removing what a failed copy has left. The link may be the reason for the failure.
const CLEARING_TIME: Duration = Duration::from_secs(20);

/// The source and the target of a copy.
pub struct Sites<'a> {
    pub source: &'a Context,
    pub target: Context,
    /// Name of the target's context.
    pub name: String,
}

impl<'a> Sites<'a> {
    /// Finds the target, and checks that it answers. Options for the cluster are about the source.
    pub async fn open(source: &'a Context, to: &Destination) -> Result<Self, CliError> {
        let mut saved = Contexts::read()?.get(&to.to)?;
        saved.project = to.to_project.clone().or(saved.project).or_else(|| Some(source.project.clone()));
        let target = Wishes::default().applied(Some(&to.to), saved).open(source.output);
        let target = target.map_err(|error| error.in_context(&to.to))?;
        let sites = Self { source, target, name: to.to.clone() };
        sites.there(sites.target.client.call(endpoint::GetVersion.at([])).await)?;
        Ok(sites)
    }

    /// The result of a request to the target. An error names its context.
    pub fn there<T>(&self, result: Result<T, impl Into<CliError>>) -> Result<T, CliError> {
        result.map_err(|error| error.into().in_context(&self.name))
    }

    /// A refusal because of what the target has or lacks.
    pub fn conflict(&self, message: String, suggestion: String) -> CliError {
        CliError::Vm { message, suggestion, code: code::CONFLICT }.in_context(&self.name)
    }

    /// The beginning of a command for the target.
    pub fn command(&self) -> String {
        format!("blixard --context {} -p {}", self.name, self.target.project)
    }

    /// The storage of the target for a disk that is on `own` in the source.
    pub async fn storage(&self, own: Option<&str>, options: &DiskOptions) -> Result<String, CliError> {
        let name = options.storage.as_deref().or(own).unwrap_or(LOCAL);
        if name != LOCAL {
            let all = self.there(self.target.client.call(endpoint::ListStorages.at([])).await)?.items;
            if all.iter().all(|storage| storage.name != name) {
                let suggestion =
                    format!("choose one with --storage, or `local`: {} storage ls", self.command());
                return Err(self.conflict(format!("there is no storage {name:?}"), suggestion));
            }
        }
        Ok(name.to_owned())
    }

    /// Runs `work`. If it fails or the user interrupts it, `clear` removes what is not complete.
    pub async fn or_clear<T>(
        &self,
        work: impl Future<Output = Result<T, CliError>>,
        clear: impl Future<Output = Result<(), CliError>>,
    ) -> Result<T, CliError> {
        let result = tokio::select! {
            biased;
            () = interrupted() => Err(CliError::Vm {
                message: "the copy was interrupted".into(),
                suggestion: "repeat the command".into(),
                code: code::INTERRUPTED,
            }),
            result = work => result,
        };
        if result.is_err() {
            let is_clear = tokio::select! {
                cleared = tokio::time::timeout(CLEARING_TIME, clear) => matches!(cleared, Ok(Ok(()))),
                () = interrupted() => false,
            };
            if !is_clear && !self.source.output.structured() {
                let name = &self.name;
                self.source
                    .note(&format!("The context {name} may have parts of the copy, which no VM can use."));
                self.source.note("The same command removes them, and continues.");
            }
        }
        result
    }
}
