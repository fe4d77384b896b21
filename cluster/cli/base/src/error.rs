//! Errors of commands: as text for people, as JSON for programs, and as exit codes.

use std::io;

use blixard_api::client::{ClientError, Refusal};
use blixard_api::rollout::RolloutError;
use blixard_api::{ApiError, Detail};
use blixard_images::kernel::CollectError;
use blixard_manifest::error::ManifestError;
use blixard_util::errors::chain;
use blixard_workflow::error::{Error as WorkError, Kind};

use crate::upgrade;

/// Exit codes. `exec` and `run` also return those of the command in the VM.
pub mod code {
    /// Anything without a code of its own.
    pub const ERROR: u8 = 1;
    /// The command cannot be carried out as given.
    pub const USAGE: u8 = 2;
    /// A VM, image, kernel or file does not exist.
    pub const NOT_FOUND: u8 = 3;
    /// The object is in the wrong state for this, or the name is taken.
    pub const CONFLICT: u8 = 4;
    /// No node has room, or a quota is reached.
    pub const NO_CAPACITY: u8 = 5;
    /// A wait timed out.
    pub const TIMEOUT: u8 = 6;
    /// Not permitted.
    pub const DENIED: u8 = 7;
    /// A list of all contexts lacks some of them.
    pub const PARTIAL: u8 = 8;
    /// The VM or the connection failed after `exec` or `run` had begun. Earlier errors have the usual codes.
    pub const OWN: u8 = 125;
    /// The user left, by Ctrl-C or the detach keys.
    pub const INTERRUPTED: u8 = 130;
}

/// A command that did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The node was not reachable, or it refused the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The command cannot be carried out as given.
    #[error("{message}")]
    Usage {
        /// What is wrong.
        message: String,
        /// What to try.
        suggestion: String,
    },
    /// An operation on this host failed.
    #[error("{what}")]
    Local {
        /// The operation, as in "cannot read FILE".
        what: String,
        /// The system's error.
        source: io::Error,
        /// What to try.
        suggestion: Option<String>,
    },
    /// A VM did not reach the wanted state, or another failure with its own exit code.
    #[error("{message}")]
    Vm {
        /// What happened and why.
        message: String,
        /// What to try.
        suggestion: String,
        /// Exit code.
        code: u8,
    },
    /// A value that the API does not accept.
    #[error("{message}")]
    Value {
        /// What is wrong.
        message: String,
        /// The field of the API.
        field: &'static str,
        /// What is possible.
        possible: String,
    },
    /// A guest kernel cannot be collected.
    #[error("cannot collect the kernel")]
    Kernel(#[from] CollectError),
    /// The output cannot be written.
    #[error("cannot write the output")]
    Output(#[source] io::Error),
    /// An error after `exec` or `run` had begun, see [`code::OWN`].
    #[error(transparent)]
    Own(Box<CliError>),
    /// An error of one of several clusters.
    #[error("context {name}")]
    InContext {
        /// Name of the cluster's context.
        name: String,
        /// The error.
        source: Box<CliError>,
    },
}

impl From<WorkError> for CliError {
    fn from(error: WorkError) -> Self {
        let (message, suggestion, kind) = match error {
            WorkError::Client(error) => return Self::Client(error),
            WorkError::State { message, suggestion, kind } => (message, suggestion, kind),
        };
        let code = match kind {
            Kind::NotFound => code::NOT_FOUND,
            Kind::Conflict => code::CONFLICT,
            Kind::NoCapacity => code::NO_CAPACITY,
            Kind::Timeout => code::TIMEOUT,
            Kind::NotStarted(code) => code.clamp(126, 127),
            Kind::Other => code::ERROR,
        };
        Self::Vm { message, suggestion, code }
    }
}

impl From<ManifestError> for CliError {
    fn from(error: ManifestError) -> Self {
        match error {
            ManifestError::Usage { message, suggestion } => Self::Usage { message, suggestion },
            ManifestError::Local { what, source, suggestion } => Self::Local { what, source, suggestion },
        }
    }
}

impl From<RolloutError> for CliError {
    fn from(RolloutError { status, body }: RolloutError) -> Self {
        Self::Client(ClientError::Refused(Box::new(Refusal { status, error: body, retry_after: None })))
    }
}

impl CliError {
    /// A failed operation on this host.
    pub fn local(what: impl Into<String>, source: io::Error) -> Self {
        Self::Local { what: what.into(), source, suggestion: None }
    }

    /// The same error, with the name of the context in which it happened.
    pub fn in_context(self, name: &str) -> Self {
        Self::InContext { name: name.to_owned(), source: Box::new(self) }
    }

    /// The exit code.
    pub fn code(&self) -> u8 {
        match self {
            Self::Client(error) => client_code(error),
            Self::Usage { .. } => code::USAGE,
            Self::Local { source, .. } => io_code(source),
            Self::Vm { code, .. } => *code,
            Self::Kernel(CollectError::Read { source, .. }) => io_code(source),
            Self::Value { .. } | Self::Kernel(_) | Self::Output(_) => code::ERROR,
            Self::Own(_) => code::OWN,
            Self::InContext { source, .. } => source.code(),
        }
    }

    /// What to try.
    pub fn suggestion(&self) -> Option<String> {
        match self {
            Self::Client(ClientError::Refused(refusal)) if upgrade::is_unknown(refusal) => {
                upgrade::explained(refusal).suggestion
            }
            Self::Client(error) => error.suggestion(),
            Self::Usage { suggestion, .. } | Self::Vm { suggestion, .. } => Some(suggestion.clone()),
            Self::Local { suggestion, .. } => suggestion.clone(),
            Self::Kernel(error) => Some(error.suggestion().unwrap_or_else(|| {
                "use sudo, or name one: blixard kernel import --kernel FILE --modules DIR".into()
            })),
            Self::Value { .. } | Self::Output(_) => None,
            Self::Own(source) | Self::InContext { source, .. } => source.suggestion(),
        }
    }

    /// Whether the reader of the output has closed it, which is not reported as an error.
    pub fn is_closed_output(&self) -> bool {
        match self {
            Self::Output(error) => error.kind() == io::ErrorKind::BrokenPipe,
            Self::Own(error) => error.is_closed_output(),
            _ => false,
        }
    }

    /// The error in the format of the API, so that all errors look the same.
    pub fn to_api(&self) -> ApiError {
        let inner = match self {
            Self::Own(error) => return error.to_api(),
            Self::InContext { source, .. } => {
                let error = source.to_api();
                return ApiError { message: format!("{self}: {}", error.message), ..error };
            }
            Self::Client(ClientError::Refused(refusal)) => return upgrade::explained(refusal),
            other => other,
        };
        let kind = match inner.code() {
            _ if matches!(inner, Self::Value { .. }) => "validation_error",
            code::USAGE => "usage",
            code::NOT_FOUND => "not_found",
            code::CONFLICT => "conflict",
            code::TIMEOUT => "timeout",
            code::DENIED => "denied",
            code::PARTIAL => "partial",
            _ if matches!(inner, Self::Client(e) if e.retryable()) => "unavailable",
            _ => "error",
        };
        ApiError {
            error: kind.into(),
            message: chain(inner),
            details: match inner {
                Self::Value { field, possible, .. } => vec![Detail {
                    field: (*field).into(),
                    code: "out_of_range".into(),
                    message: possible.clone(),
                }],
                _ => vec![],
            },
            request_id: String::new(),
            suggestion: inner.suggestion(),
            retryable: matches!(inner, Self::Client(e) if e.retryable()),
        }
    }

    /// For people: what happened, why, what to try.
    pub fn to_text(&self) -> String {
        let api = self.to_api();
        let mut text = format!("Error: {}", api.message);
        if !api.request_id.is_empty() {
            text.push_str(&format!(" ({}, request {})", api.error, api.request_id));
        }
        for Detail { field, message, .. } in &api.details {
            // With a single wrong field, the message often contains this line already.
            let line = format!("{field}: {message}");
            if !api.message.contains(&line) {
                text.push_str(&format!("\n  {line}"));
            }
        }
        if let Some(suggestion) = &api.suggestion {
            text.push_str(&format!("\nTry: {suggestion}"));
        }
        text
    }

    /// For programs: the same with the exit code added.
    pub fn to_json(&self) -> String {
        let mut value = serde_json::to_value(self.to_api()).unwrap_or_default();
        if let Some(map) = value.as_object_mut() {
            map.insert("exit_code".into(), self.code().into());
            if let Self::InContext { name, .. } = self {
                map.insert("context".into(), name.as_str().into());
            }
        }
        value.sort_all_objects();
        value.to_string()
    }
}

fn io_code(error: &io::Error) -> u8 {
    match error.kind() {
        io::ErrorKind::NotFound => code::NOT_FOUND,
        io::ErrorKind::PermissionDenied => code::DENIED,
        io::ErrorKind::TimedOut => code::TIMEOUT,
        _ => code::ERROR,
    }
}

fn client_code(error: &ClientError) -> u8 {
    let refusal = match error {
        ClientError::Refused(refusal) => refusal,
        ClientError::NotAHost(_) => return code::USAGE,
        ClientError::NoAnswer { .. } | ClientError::Stalled { .. } => return code::TIMEOUT,
        ClientError::Connect { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
            return code::DENIED;
        }
        _ => return code::ERROR,
    };
    match refusal.status {
        _ if upgrade::is_unknown(refusal) => code::ERROR,
        404 => code::NOT_FOUND,
        409 | 412 => code::CONFLICT,
        507 => code::NO_CAPACITY,
        408 => code::TIMEOUT,
        401 | 403 => code::DENIED,
        400 | 422 if all_missing(&refusal.error.details) => code::NOT_FOUND,
        _ => code::ERROR,
    }
}

/// Whether the only problem is that named objects do not exist.
fn all_missing(details: &[Detail]) -> bool {
    !details.is_empty() && details.iter().all(|d| d.code == "not_found")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(status: u16, detail: Option<&str>) -> CliError {
        let details = detail.map(|code| Detail {
            field: "spec.image".into(),
            code: code.into(),
            message: "there is none".into(),
        });
        let error = ApiError {
            error: "validation_error".into(),
            message: "the VM cannot be made".into(),
            details: details.into_iter().collect(),
            request_id: "r1".into(),
            suggestion: Some("blixard image ls".into()),
            retryable: false,
        };
        CliError::Client(ClientError::Refused(Box::new(Refusal { status, error, retry_after: None })))
    }

    #[test]
    fn each_status_has_the_exit_code_of_the_documentation() {
        for (status, code) in [
            (404, 3),
            (409, 4),
            (412, 4),
            (507, 5),
            (408, 6),
            (401, 7),
            (403, 7),
            (422, 1),
            (400, 1),
            (500, 1),
            (503, 1),
            (413, 1),
        ] {
            assert_eq!(refused(status, None).code(), code, "{status}");
        }
        assert_eq!(refused(422, Some("not_found")).code(), 3);
        assert_eq!(CliError::Own(Box::new(refused(404, None))).code(), 125);
    }

    #[test]
    fn an_error_names_the_problem_the_host_and_the_next_step() {
        let text = refused(422, Some("not_found")).to_text();
        assert_eq!(
            text,
            "Error: the VM cannot be made (validation_error, request r1)\n  spec.image: there is none\nTry: blixard image ls"
        );
        let json: serde_json::Value = serde_json::from_str(&refused(409, None).to_json()).unwrap();
        assert_eq!(
            (json["exit_code"].as_u64(), json["suggestion"].as_str()),
            (Some(4), Some("blixard image ls"))
        );
    }

    #[test]
    fn a_cause_is_printed_once() {
        let host = "/nowhere.sock".parse().unwrap();
        let source = io::Error::from(io::ErrorKind::PermissionDenied);
        let error = CliError::Client(ClientError::Connect { host, source });
        assert_eq!(error.code(), 7);
        let text = error.to_text();
        assert!(text.contains("/nowhere.sock: permission denied"), "{text}");
        assert!(text.contains("Try: your user may not use the socket"), "{text}");
    }
}
