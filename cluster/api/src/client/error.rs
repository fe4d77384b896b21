//! Errors of calls to a node.

use std::io;
use std::time::Duration;

use super::host::{Host, NotAHost};
use crate::ApiError;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The address of the node is invalid.
    #[error(transparent)]
    NotAHost(#[from] NotAHost),
    /// The client cannot connect to the node.
    #[error("cannot connect to the node at {host}")]
    Connect {
        /// Address of the node.
        host: Host,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The connection broke, or the response was not HTTP.
    #[error("the connection to the node at {host} broke")]
    Broken {
        /// Address of the node.
        host: Host,
        /// The cause.
        source: hyper::Error,
    },
    /// The node did not reply in time.
    #[error("the node at {host} did not reply within {} s", time.as_secs())]
    NoAnswer {
        /// Address of the node.
        host: Host,
        /// How long the client waited.
        time: Duration,
    },
    /// A slow step of the request has stopped making progress.
    #[error("the node at {host} has made no progress for {} s while {step}", time.as_secs())]
    Stalled {
        /// Address of the node.
        host: Host,
        /// What the node was doing.
        step: String,
        /// How long the client waited after the last progress.
        time: Duration,
    },
    /// The node refused the request.
    #[error(transparent)]
    Refused(Box<Refusal>),
    /// The response does not belong to this API.
    #[error("the response of {host} does not belong to the Blixard API: {what}")]
    Foreign {
        /// Address of the node.
        host: Host,
        /// What the response was.
        what: String,
    },
    /// The response cannot be decoded.
    #[error("cannot decode the response of the node at {host}")]
    Unreadable {
        /// Address of the node.
        host: Host,
        /// The cause.
        source: serde_json::Error,
    },
    /// The response, or a line of it, exceeds the limit.
    #[error("the response of the node at {host} is longer than {limit} bytes")]
    TooLong {
        /// Address of the node.
        host: Host,
        /// The limit in bytes.
        limit: usize,
    },
    /// The request cannot be created.
    #[error("cannot create the request: {0}")]
    BadRequest(String),
    /// The operating system gave no random bytes.
    #[error("cannot get random bytes")]
    Random(#[source] io::Error),
}

/// An error response of the node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct Refusal {
    /// The HTTP status.
    pub status: u16,
    /// The body of the response.
    pub error: ApiError,
    /// The header `Retry-After`.
    pub retry_after: Option<Duration>,
}

impl ClientError {
    /// Returns the error response, if the node refused the request.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Returns the HTTP status of the error response, if the node refused the request.
    pub fn status(&self) -> Option<u16> {
        self.refusal().map(|r| r.status)
    }

    /// Returns how long the node has asked the client to wait.
    pub fn retry_after(&self) -> Option<Duration> {
        self.refusal()?.retry_after
    }

    /// Returns what the user can do.
    pub fn suggestion(&self) -> Option<String> {
        match self {
            Self::Refused(refusal) => refusal.error.suggestion.clone(),
            Self::NotAHost(_) => Some("set --host or BLIXARD_HOST, for example to unix:///run/blixard/node.sock".into()),
            Self::Connect { host, source } => Some(host.advice(source)),
            Self::Broken { .. } | Self::NoAnswer { .. } | Self::Stalled { .. } => Some(
                "check the node's log, then try again; `blixard doctor` shows whether the node works".into(),
            ),
            Self::Foreign { .. } | Self::Unreadable { .. } | Self::TooLong { .. } => Some(
                "check that this is the address of a blixard-node of the same version: `blixard version` shows both"
                    .into(),
            ),
            Self::BadRequest(_) | Self::Random(_) => None,
        }
    }

    /// Returns true if the same call may succeed later.
    pub fn retryable(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.error.retryable,
            Self::Connect { .. } | Self::Broken { .. } | Self::NoAnswer { .. } | Self::Stalled { .. } => true,
            _ => false,
        }
    }
}
