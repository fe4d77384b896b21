//! Requests and replies. Each is one message on a connection to `rbd.sock`, and each can be repeated.

use serde::{Deserialize, Serialize};

use crate::{Image, Pool};

/// A request of the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Check that this host can use a pool. Returns [`Reply::Space`].
    Check(Pool),
    /// Returns [`Reply::Size`], or [`ProblemKind::Missing`].
    Size(Image),
    /// Create an image that begins with the content of the passed file or block device. An image that exists
    /// stays as it is. Returns [`Reply::Size`].
    Import {
        /// The new image.
        image: Image,
        /// Its size in bytes.
        size_bytes: u64,
    },
    /// Make an image larger, also while it is open. Returns [`Reply::Size`].
    Grow {
        /// The image.
        image: Image,
        /// Its new size in bytes.
        size_bytes: u64,
    },
    /// Fence all earlier clients of an image, and open it. Returns [`Reply::Device`]. The image is unmapped
    /// soon after its last descriptor is closed. This needs no answer from Ceph while the image is mapped.
    Open {
        /// The image.
        image: Image,
        /// Open it for reading only.
        read_only: bool,
    },
    /// Like [`Request::Open`], for a VM that is moving here. The present host keeps the image: no client is
    /// fenced, and the claim is not recorded. The caller must not write before that host has stopped writing.
    Join {
        /// The image.
        image: Image,
        /// Open it for reading only.
        read_only: bool,
    },
    /// If the image is open from [`Request::Join`], record the claim and fence all other clients. They get a
    /// few seconds to unmap it first. The open descriptors keep working. Returns [`Reply::Done`].
    TakeOver(Image),
    /// Unmap an image now, unless it is open. The next host then need not blocklist this one. Returns
    /// [`Reply::Done`].
    Close(Image),
    /// Delete an image. A missing one is not an error. Returns [`Reply::Done`].
    Remove(Image),
    /// Take a snapshot for the two requests below. It is removed when this connection and the descriptors of
    /// the snapshot are closed. Returns [`Reply::Done`].
    Snapshot(Image),
    /// Open the snapshot of this connection for reading. Returns [`Reply::Device`].
    OpenSnapshot,
    /// Create an image in the same pool from the snapshot of this connection. An image that exists stays as
    /// it is. Returns [`Reply::Size`].
    CloneSnapshot(Image),
}

/// The reply to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The request was carried out.
    Done,
    /// The space of a pool.
    Space(Space),
    /// The size of an image in bytes.
    Size(u64),
    /// The message carries a descriptor.
    Device,
    /// The request was refused, or has failed.
    Refused(Problem),
}

/// The space of a pool, without its replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// Stored bytes.
    pub used_bytes: u64,
    /// Bytes that can still be stored.
    pub free_bytes: u64,
}

/// Why a request has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Problem {
    /// Kind, for programs.
    pub kind: ProblemKind,
    /// The cause, as one sentence for people.
    pub message: String,
}

/// Kinds of problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The host lacks a program, a setting or a right, or the pool does not exist.
    Unusable,
    /// The pool does not have the image.
    Missing,
    /// Another host has opened the image with a higher claim.
    Claimed,
    /// Any other cause. Repeating the request may help.
    Failed,
}

impl Problem {
    /// A problem of this kind.
    pub fn new(kind: ProblemKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// A problem that may pass.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ProblemKind::Failed, message)
    }
}
