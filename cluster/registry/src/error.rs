//! Why a registry did not give an image.

use std::io;
use std::time::Duration;

use thiserror::Error;

/// What the user can do about a full disk.
pub(crate) const MAKE_ROOM: &str = "remove images that nothing uses: blixard image prune --all";

/// Why an image could not be downloaded, and what to do about it.
#[derive(Debug, Clone, Error)]
#[error("{message}")]
pub struct RegistryError {
    kind: Kind,
    message: String,
    suggestion: Option<String>,
    pub(crate) retry: Retry,
}

/// Whether the same request may succeed later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    Never,
    /// The server has not said when.
    Soon,
    After(Duration),
}

/// What kind of failure it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The settings or the request are wrong.
    Invalid,
    /// The registry has no such image, or does not show it to this user.
    NotFound,
    /// The registry refuses the credentials, or a server that it redirects to refuses the request.
    Denied,
    /// The registry refuses further requests for now.
    TooManyRequests {
        /// The registry accepts requests again after this time.
        retry_after_s: Option<u32>,
    },
    /// The image does not exist for the wanted platform.
    NoPlatform,
    /// The registry does not answer, is not trusted, or reports a failure of its own.
    Unavailable,
    /// What the registry sent is not what it announced.
    Damaged,
    /// The disk has too little room.
    NoSpace,
    /// The image exceeds a limit.
    TooLarge,
    /// The registry, or where it leads, has an address that this caller may not reach.
    NotAllowed,
}

impl RegistryError {
    pub(crate) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), suggestion: None, retry: Retry::Never }
    }

    pub(crate) fn with_retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }

    pub(crate) fn suggest(mut self, suggestion: impl Into<String>) -> Self {
        self.suggestion = Some(suggestion.into());
        self
    }

    /// Names the setting that lets the node wait longer.
    pub(crate) fn suggest_more_time(self, setting: &str) -> Self {
        self.suggest(format!(
            "try again, or raise `{setting}` in the section [registries] of node.toml on all nodes"
        ))
    }

    /// Adds the server that has answered in place of the registry.
    pub(crate) fn through(mut self, host: &str) -> Self {
        self.message = format!("{} (after a redirect to {host})", self.message);
        self
    }

    /// Adds why the server that was asked before has failed.
    pub(crate) fn after(mut self, earlier: Option<Self>) -> Self {
        if let Some(earlier) = earlier {
            let advice = earlier.suggestion().map(|text| format!(" ({text})")).unwrap_or_default();
            self.message = format!("{}; before that, {earlier}{advice}", self.message);
        }
        self
    }

    /// A failure to read or write below the folder of the download.
    pub(crate) fn disk(operation: &str, error: &io::Error) -> Self {
        let kind = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
                Kind::NoSpace
            }
            _ => Kind::Unavailable,
        };
        let failure = Self::new(kind, format!("cannot {operation} the image on the node's disk: {error}"));
        if kind == Kind::NoSpace { failure.suggest(MAKE_ROOM) } else { failure }
    }

    /// What kind of failure it was.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// What the user can do.
    #[must_use]
    pub fn suggestion(&self) -> Option<String> {
        self.suggestion.clone()
    }
}

/// The command that stores credentials for `registry`.
pub(crate) fn login_command(registry: &str) -> String {
    if registry == "docker.io" { "docker login".into() } else { format!("docker login {registry}") }
}
