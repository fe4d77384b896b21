//! The public API of a cluster: resources and errors as Rust types, and a client.
//!
//! Nodes serve REST with JSON bodies: over a Unix socket, over TLS for clients with a token, and with
//! `--listen` also over plain HTTP for clients on the same host. A client may send any request to any node.
//! [`endpoint`] declares all requests and their responses. Each error response is an [`ApiError`].
//!
//! # What requests share
//!
//! * Each response has a [`REVISION_HEADER`]. A read with `?min_revision=R` waits until the node has applied
//!   that revision. A read with `?linearizable=true` waits until the node has applied everything that any
//!   node acknowledged before the request.
//! * The [`rights::Rights`] of a token and the policies limit what its holder may do. Requests beyond them
//!   fail with 403, and lists and watches leave out what the holder may not see. Streams end when they are no
//!   longer permitted. Clients of the node's socket have all rights unless `socket-access` limits them.
//!   Clients of the `listen` address always have all rights.
//!
//! # Idempotency keys
//!
//! * A change may have an [`IDEMPOTENCY_HEADER`]. If it has succeeded and is repeated with the same key, it
//!   is not executed again, and the first response is returned. The same key with another request gets 409.
//!   The cluster keeps the newest 10,000 responses.
//! * A repetition of `POST /v1/tokens` or `POST /v1/join-tokens` gets 409 and creates nothing, because the
//!   cluster does not store the secret.
//! * These changes take several steps: `images:prune`, `cluster:transfer-leader`,
//!   `cluster:rotate-secret-key`, `config:reload`, `PUT` of a storage, `:import` and `:restore` of a volume,
//!   and `:attach` and `DELETE` of a kept volume. Their response is kept when they have ended, and a
//!   repetition before that gets 503 with `outcome_unknown`.
//! * A repetition of `images:pull` gets only the line `done`. Its credentials may differ.
//! * The key of `config:reload` applies to one node.
//! * Only the node that has served `cluster:init` or `node:join` keeps that response.
//! * `cluster:join` needs no key: the same join token and public key get the same membership again.
//!
//! # Conditions
//!
//! * A response to a read or a change of one VM, volume, network, job, secret, application, quota, image,
//!   kernel, node, policy or token, or of the cluster, has the header `ETag` with its version. That is the
//!   `generation` where there is one. What nodes report, such as the phase of a VM, does not change it.
//!   Responses with the body `{}` may lack it.
//! * A change with `If-Match` fails with 412 if the resource in its path has another version. The value is
//!   one version, with or without quotation marks, or `*` for any. The version 0 stands for a resource that
//!   does not exist, and for a quota without limits.
//! * An upload of an image or a kernel, and `POST /v1/tokens`, compare the version of what they replace.
//! * The lists of VMs, named volumes, networks, jobs, images and join tokens have a version, which is the
//!   `ETag` of their first page. Other `POST` requests to a list, `images:pull` and `images:prune` compare
//!   it.
//! * `node:join` and the actions of the cluster compare the version of the cluster. `config:reload` compares
//!   that of its node. Kept volumes and join tokens have the version 1.
//! * The condition is checked in one step with the change. Only `:import` and `:restore` of a volume,
//!   `config:reload`, `node:join`, `cluster:init`, `cluster:transfer-leader` and
//!   `cluster:rotate-secret-key` check it before they begin.
#![forbid(unsafe_code)]

pub mod action;
pub mod address;
pub mod annotations;
pub mod anomaly;
pub mod application;
pub mod application_spec;
pub mod attachments;
pub mod audit;
pub mod backup;
pub mod backup_place;
pub mod backup_restore;
#[cfg(feature = "client")]
pub mod client;
pub mod cluster;
pub mod docker_names;
pub mod docker_socket;
pub mod drain;
#[cfg(feature = "client")]
pub mod endpoint;
mod error;
pub mod event;
pub mod expiry;
pub mod guest_names;
pub mod health;
mod id;
pub mod image;
pub mod job;
pub mod labels;
pub mod limits;
pub mod loss;
pub mod mesh;
pub mod moment;
pub mod mounts;
pub mod moves;
pub mod network;
pub mod nic;
pub mod notify;
pub mod outbound;
pub mod placement;
pub mod platform;
pub mod policy;
pub mod port;
pub mod port_scope;
pub mod process;
pub mod project;
pub mod rebalance;
pub mod reference;
pub mod removal;
pub mod restore;
pub mod retry;
pub mod rights;
pub mod rollout;
pub mod saved;
pub mod schedule;
pub mod secret;
pub mod server;
pub mod service;
pub mod share;
pub mod sizes;
pub mod standby;
pub mod state_backup;
pub mod stats;
pub mod storage;
pub mod token;
pub mod tolerant;
#[cfg(feature = "client")]
pub mod trace;
pub mod update;
pub mod upgrade;
pub mod vm;
pub mod volume;
pub mod watch;
pub mod websocket;

pub use blixard_project::{ProjectName, ProjectStr};
pub use blixard_vmm_api::VmId;
pub use blixard_vmm_api::names::{NAMES_ADDRESS, NAMES_DOMAIN, NAMES_PORT};
#[cfg(feature = "client")]
pub use client::{Client, ClientError};
pub use error::{ApiError, Detail};
pub use id::{BackupId, JobId, MoveId, NotAnId, StandbyId, VolumeId};

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Response header with the revision of the state that the response is from, as a decimal number.
pub const REVISION_HEADER: &str = "blixard-revision";
/// Request header with a random id of at most 128 characters, by which the client can ask for the progress of
/// the request.
pub const PROGRESS_HEADER: &str = "blixard-progress-id";
/// Request header of a mutation with a key that the client chooses: at most 128 printable ASCII characters.
pub const IDEMPOTENCY_HEADER: &str = "idempotency-key";
/// Value of the `Upgrade` header for exec and console streams.
pub const UPGRADE: &str = "blixard-stream";
/// Largest JSON request body in bytes.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Largest uploaded image or kernel in bytes (64 GiB).
pub const UPLOAD_BYTES_MAX: u64 = 64 << 30;
/// Most items of one page, and the default of `limit`.
pub const PAGE_ITEMS_MAX: usize = 500;
/// Longest possible `timeout_ms`, in milliseconds.
pub const WAIT_MS_MAX: u64 = 600_000;
/// The project that clients use when the user names none.
pub const DEFAULT_PROJECT: &ProjectStr = ProjectStr::new("default");

/// One page of a list, sorted by name unless stated otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// The `cursor` parameter that returns the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// Revision of the state that the items are from.
    pub revision: u64,
}

/// Checks a name: 1 to 63 lower-case letters, digits and hyphens, with a letter or digit at the beginning and
/// the end (RFC 1123 section 2.1). The name of an image (`image`) may have 255 characters and contain `.`,
/// `_`, `/` and `:` inside. It may also be any name of an image in a registry ([`reference::Reference`]).
///
/// # Errors
/// What a valid name looks like.
pub fn check_name(name: &str, image: bool) -> Result<(), String> {
    let edge = |b: Option<&u8>| b.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let inner =
        |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || (image && b"._/:".contains(&b));
    let bytes = name.as_bytes();
    let longest = if image { 255 } else { 63 };
    let is_plain = edge(bytes.first()) && edge(bytes.last()) && bytes.iter().all(|b| inner(*b));
    let in_registry = || image && name.parse::<reference::Reference>().is_ok();
    if bytes.len() <= longest && (is_plain || in_registry()) {
        return Ok(());
    }
    let more = if image { ", or a name as in Docker such as ghcr.io/org/app:1.2" } else { "" };
    Err(format!(
        "must be 1 to {longest} lower-case letters, digits and hyphens, and begin and end with a letter or digit{more}"
    ))
}

/// Whether a host name or address, with or without a port, is that of the machine itself.
pub fn is_loopback(authority: &str) -> bool {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => host,
        _ => authority,
    };
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::{check_name, is_loopback};

    #[test]
    fn localhost_and_loopback_addresses_count_as_local() {
        for local in ["localhost", "localhost:5000", "127.0.0.1:5000", "127.0.0.9", "[::1]", "[::1]:5000"] {
            assert!(is_loopback(local), "{local}");
        }
        for other in ["docker.io", "10.0.0.1:5000", "[fd00::1]:5000", "localhost.example"] {
            assert!(!is_loopback(other), "{other}");
        }
    }

    #[test]
    fn names_are_host_names_and_image_names_may_have_paths_and_tags() {
        for good in ["a", "web-1", "0x"] {
            assert_eq!(check_name(good, false), Ok(()), "{good}");
        }
        let digest = format!("app@sha256:{}", "0f".repeat(32));
        for good in ["docker.io/library/alpine:3.20", "ghcr.io/a/b:RC_1", "localhost:5000/a", &digest] {
            assert_eq!(check_name(good, true), Ok(()), "{good}");
            assert!(check_name(good, false).is_err(), "{good}");
        }
        for bad in ["", "UP", "a b", "../a", "a@b", &"a".repeat(256)] {
            assert!(check_name(bad, true).is_err(), "{bad}");
        }
        for bad in ["", "-a", "a-", "A", "a b", "ä", "a/b", &"a".repeat(64)] {
            assert!(check_name(bad, false).is_err(), "{bad}");
        }
    }
}
