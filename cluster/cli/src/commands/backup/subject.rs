//! What a command names as the subject of a backup.

use std::str::FromStr;

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::client::ClientError;
use blixard_api::endpoint;

use crate::error::{CliError, code};
use crate::remote::context::Context;

/// A subject, or a name without its kind.
#[derive(Debug, Clone)]
pub enum Named {
    Subject(BackupSubject),
    Name(String),
}

impl FromStr for Named {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            Err(_) if !text.is_empty() && !text.contains([':', '/']) => Ok(Self::Name(text.into())),
            other => other.map(Self::Subject),
        }
    }
}

impl Named {
    pub fn fits(&self, subject: &BackupSubject) -> bool {
        match self {
            Self::Subject(own) => own == subject,
            Self::Name(name) => *name == subject.name,
        }
    }

    /// Finds the one VM, volume or application that has a bare name.
    pub async fn resolve(self, context: &Context) -> Result<BackupSubject, CliError> {
        let (client, project) = (&context.client, context.project.borrowed());
        let name = match self {
            Self::Subject(subject) => return Ok(subject),
            Self::Name(name) => name,
        };
        let (vm, volume, application) = tokio::join!(
            client.call(endpoint::GetVm.at((project, &name))),
            client.call(endpoint::GetVolume.at((project, &name))),
            client.call(endpoint::GetApplication.at((project, &name)))
        );
        let application = existing(application)?.filter(|it| !it.revisions.is_empty());
        let found = [
            existing(vm)?.map(|vm| (SubjectKind::Vm, vm.name)),
            existing(volume)?.map(|_| (SubjectKind::Volume, name.clone())),
            application.map(|_| (SubjectKind::Application, name.clone())),
        ];
        let found: Vec<_> =
            found.into_iter().flatten().map(|(kind, name)| BackupSubject { kind, name }).collect();
        match found.as_slice() {
            [one] => Ok(one.clone()),
            [] => Err(CliError::Vm {
                message: format!("the project {project} has no VM, volume or application {name:?}"),
                suggestion: "blixard ps -a, or: blixard volume ls".into(),
                code: code::NOT_FOUND,
            }),
            several => Err(CliError::Usage {
                message: format!("the name {name:?} is ambiguous"),
                suggestion: several
                    .iter()
                    .map(|subject| format!("blixard backup create -p {project} {subject}"))
                    .collect::<Vec<_>>()
                    .join(", or: "),
            }),
        }
    }
}

/// The kinds allow different names, so the node can also refuse the name itself.
fn existing<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if matches!(error.status(), Some(404 | 422)) => Ok(None),
        other => other.map(Some),
    }
}
