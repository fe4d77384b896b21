//! The public API of a cluster: resources and errors as Rust types, and a client.
//!
//! Nodes serve REST with JSON bodies: over a Unix socket, over TLS for clients with a token, and with
//! `--listen` also over plain HTTP for clients on the same host. A client may send any request to any node.
//! The tables show the body of a request, if it has one, and after an arrow the response. Its status is 200
//! unless the table shows another one. Each error response is an [`ApiError`].
//!
//! # VMs
//!
//! | request | body → response |
//! |---|---|
//! | `POST /v1/projects/{p}/vms` | [`vm::CreateVm`] → 201 [`vm::VmView`] |
//! | `POST /v1/projects/{p}/vms:check` | [`removal::CheckSteps`] → `{}` |
//! | `GET /v1/projects/{p}/vms` | → [`Page`] of [`vm::VmView`] |
//! | `GET /v1/projects/{p}/vms/{name}` | → [`vm::VmView`] |
//! | `DELETE /v1/projects/{p}/vms/{name}` | → 202 [`vm::VmView`] |
//! | `PATCH /v1/projects/{p}/vms/{name}` | merge patch of `{name, spec, attachments}` → [`vm::VmView`] |
//! | `POST /v1/projects/{p}/vms/{name}:start` | [`vm::StartVm`] → [`vm::VmView`] |
//! | `POST /v1/projects/{p}/vms/{name}:stop`, `:restart` | [`vm::StopVm`] → [`vm::VmView`] |
//! | `POST /v1/projects/{p}/vms/{name}:fork` | [`vm::ForkVm`] → 201 [`vm::VmView`] of the new VM |
//! | `POST /v1/projects/{p}/vms/{name}:restore` | [`vm::RestoreVm`] → [`vm::VmView`] |
//! | `POST /v1/projects/{p}/vms/{name}:exec` | → 101, then exec frames |
//! | `POST /v1/projects/{p}/vms/{name}:console` | → 101, then bytes of the serial console |
//! | `GET /v1/projects/{p}/vms/{name}:logs` | → output of the workload, chunked; with a handshake 101 |
//! | `GET /v1/projects/{p}/vms/{name}:exec` | WebSocket handshake → 101, then messages |
//! | `GET /v1/projects/{p}/vms/{name}:console` | WebSocket handshake → 101, then messages |
//!
//! * The `{name}` of a VM is its name, its id, or an unambiguous prefix of its id of at least 4 characters.
//! * Creating or forking the same VM again returns 200 and the VM that exists.
//! * `?keep_disk=` on a removal leaves a kept disk: see [`removal::KeepDisk`].
//! * `?dry_run=true` on a create request returns a [`placement::PlacementView`] and creates nothing.
//! * `PATCH` takes a JSON merge patch (RFC 7396): what it does not name stays, and `null` removes a value.
//!   Some fields take effect at the next start; the view lists them in `next_start`. With `?restart=true` the
//!   VM is restarted if there are any, and has `&grace_ms=N` to shut down. `?dry_run=true` changes nothing
//!   and returns an [`update::UpdatePlan`].
//! * The list takes `?limit=N&cursor=C&label=key=value`.
//! * `?wait=ready,stopped&timeout_ms=N` on the `GET` of a VM returns when the VM reaches one of these states,
//!   or 408 after the timeout. Possible are `ready`, `healthy`, `unhealthy`, `gone` and each [`vm::Phase`].
//!   A VM is `ready` when it is `running` and its guest has its secrets.
//! * `DELETE` returns before the VM is gone, and with `?force=true` also removes a VM that runs. Once the VM
//!   is gone, `GET` returns 404. `?wait=gone` waits for that.
//! * `:logs` takes `?follow=true&tail=N&stream=S`, where `S` is `stdout`, `stderr`, `console` (the serial
//!   console) or `all`. `?since_ms=N&until_ms=N` selects lines by their time, in milliseconds of Unix time.
//!   With `?timestamps=true` each line begins with its time, as in RFC 3339, and a space. The serial console
//!   has no times: its lines then begin with a space only, and are not selected by time.
//! * `POST` of `:exec` and `:console` needs the header `Upgrade: blixard-stream`.
//!   `blixard_vmm_api::guest::frame` defines the exec frames.
//! * `GET` of `:exec`, `:console` and `:logs` with a WebSocket handshake has the messages of [`websocket`].
//!   A handshake with `Origin` gets 403, unless it comes over TLS and has its token among the subprotocols,
//!   or the origin is that of its `Host`.
//! * `GET` of `:exec` takes `?command=` once for the program and for each argument, `?env=NAME=VALUE` for
//!   each variable, `?workdir=`, `?user=`, `?stdin=true`, and `?tty=true` with `?columns=N&rows=N` (80 and 24
//!   by default). A terminal always has input.
//!
//! # Networks
//!
//! | request | body → response |
//! |---|---|
//! | `POST /v1/projects/{p}/networks` | [`network::CreateNetwork`] → 201 [`network::NetworkView`] |
//! | `GET /v1/projects/{p}/networks` | → [`Page`] of [`network::NetworkView`] |
//! | `GET /v1/projects/{p}/networks/{name}`, `DELETE …` | → [`network::NetworkView`] |
//! | `PATCH /v1/projects/{p}/networks/{name}` | [`network::UpdateNetwork`] → [`network::NetworkView`] |
//! | `POST …/networks/{name}:allow`, `…:deny` | [`network::NetworkAccess`] → [`network::NetworkView`] |
//!
//! * A project gets its network `default` with its first VM.
//! * Only operators can choose the addresses of a network, or one with more than 4093 addresses for VMs.
//! * `:allow` lets the VMs of another network reach those of this one. `:deny` ends that.
//!
//! # Jobs
//!
//! | request | body → response |
//! |---|---|
//! | `POST /v1/projects/{p}/jobs` | [`job::CreateJob`] → 201 [`job::JobView`] |
//! | `GET /v1/projects/{p}/jobs` | → [`Page`] of [`job::JobView`] |
//! | `GET /v1/projects/{p}/jobs/{name}`, `DELETE …` | → [`job::JobView`] |
//! | `PUT /v1/projects/{p}/jobs/{name}` | [`job::CreateJob`] → [`job::JobView`] |
//! | `POST /v1/projects/{p}/jobs/{name}:run`, `:pause`, `:resume` | → [`job::JobView`] |
//! | `GET /v1/projects/{p}/jobs/{name}:logs` | → [`job::JobOutput`] |
//!
//! * `PUT` creates the job, or gives it another configuration and keeps its results.
//! * `:logs` takes `?run=N`. Without it, the response is about the newest run with output. Until a run has
//!   ended, its VM has the output.
//!
//! # Secrets
//!
//! | request | body → response |
//! |---|---|
//! | `PUT /v1/projects/{p}/secrets/{name}` | the bytes of the value → [`secret::SecretView`] |
//! | `GET /v1/projects/{p}/secrets` | → [`Page`] of [`secret::SecretView`] |
//! | `GET /v1/projects/{p}/secrets/{name}` | → [`secret::SecretView`] |
//! | `DELETE /v1/projects/{p}/secrets/{name}` | → `{}`; 409 if a VM or a job uses it |
//! | `POST /v1/cluster:rotate-secret-key` | → [`secret::RotatedKey`] |
//!
//! * No response contains a value.
//! * Requests give a VM or a job secrets in `attachments.secrets`. Responses show them in `secrets`.
//!
//! # Images and kernels
//!
//! | request | body → response |
//! |---|---|
//! | `POST /v1/images?name=N` | a tar → 201 [`image::ImageView`] |
//! | `GET /v1/images` | → [`Page`] of [`image::ImageView`] |
//! | `GET /v1/images/{name}`, `DELETE …` | → [`image::ImageView`] |
//! | `POST /v1/images/{name}:tag` | [`image::TagImage`] → [`image::ImageView`] with the further name |
//! | `POST /v1/images/{name}:kernel` | → 201 [`image::KernelView`]: the kernel in the image |
//! | `POST /v1/images:pull` | [`image::PullImage`] → lines of JSON, one [`image::PullEvent`] each |
//! | `GET /v1/images:save?name=N` | → a docker archive of these images |
//! | `POST /v1/images:prune` | [`image::PruneImages`] → [`Page`] of [`image::ImageView`]: what was removed |
//! | `POST /v1/kernels?name=N` | a kernel bundle → 201 [`image::KernelView`] |
//! | `GET /v1/kernels` | → [`Page`] of [`image::KernelView`] |
//! | `GET /v1/kernels/{name}`, `DELETE …` | → [`image::KernelView`] |
//!
//! * The tar of an image holds a root file system, a docker archive or an OCI layout. An upload has at most
//!   [`UPLOAD_BYTES_MAX`] bytes.
//! * An image that is named as in a registry is found by each form of that name: `nginx`, `nginx:latest` and
//!   `docker.io/library/nginx` are the same. In a path, write `/` as `%2F`.
//! * `:pull` fails with an ordinary error response before the first line, and afterwards with a last line
//!   [`image::PullEvent::Failed`]. It ends soon after the last client that waits for it has gone.
//! * `:save` takes `name` up to 100 times.
//! * `:kernel` imports a kernel under the name of the image, whose VMs then start with it.
//! * The lists take `?limit=N&cursor=C`.
//!
//! # Volumes
//!
//! | request | body → response |
//! |---|---|
//! | `POST /v1/projects/{p}/volumes` | [`volume::CreateVolume`] → 201 [`volume::NamedVolume`] |
//! | `GET /v1/projects/{p}/volumes` | → [`Page`] of [`volume::NamedVolume`] |
//! | `GET /v1/projects/{p}/volumes/{name}`, `DELETE …` | → [`volume::NamedVolume`] |
//! | `POST /v1/projects/{p}/volumes/{name}:grow` | [`volume::GrowVolume`] → [`volume::NamedVolume`] |
//! | `POST /v1/projects/{p}/volumes/{name}:export` | → a raw disk |
//! | `POST /v1/projects/{p}/volumes/{name}:import` | a raw disk → [`volume::NamedVolume`] |
//! | `POST /v1/projects/{p}/volumes/{name}:restore` | [`volume::RestoreSnapshot`] → `{}` |
//!
//! * The `{name}` of a volume is its name or its id. That of a snapshot is `SOURCE@NAME`.
//! * The list takes `?limit=N&cursor=C&label=key=value`.
//! * `?wait=exists&timeout_ms=N` on the `GET` of a volume returns when its node has created it, or has a
//!   problem with that.
//! * `DELETE` with `?snapshots=true` deletes the snapshots of the volume too.
//! * A raw disk contains an ext4 file system without a partition table. `:import` is for volumes that were
//!   created with `import`.
//!
//! # Projects and kept volumes
//!
//! | request | body → response |
//! |---|---|
//! | `GET /v1/quotas` | → [`Page`] of [`project::QuotaView`] |
//! | `GET /v1/projects/{p}/quota` | → [`project::QuotaView`] |
//! | `PUT /v1/projects/{p}/quota` | [`project::Quota`] → [`project::QuotaView`]; 409 if more is used |
//! | `GET /v1/projects/{p}/applications/{name}` | → [`application::Application`] |
//! | `PUT /v1/projects/{p}/applications/{name}` | [`application::KeepRevision`] → `{}` |
//! | `DELETE /v1/projects/{p}/applications/{name}` | → `{}` |
//! | `GET /v1/volumes`, `GET /v1/volumes?node=NAME` | → [`volume::VolumeList`] |
//! | `GET /v1/volumes?after=ETAG&timeout_ms=` | → the list, when it has changed or the time is over |
//! | `DELETE /v1/volumes/{id}` | → `{}` |
//! | `POST /v1/volumes/{id}:attach` | [`volume::AttachVolume`] → `{}` |
//! | `POST /v1/volumes/{id}:adopt` | [`volume::AdoptVolume`] → 201 [`volume::NamedVolume`] |
//!
//! # Nodes
//!
//! | request | body → response |
//! |---|---|
//! | `GET /v1/nodes` | → [`Page`] of [`cluster::NodeView`] |
//! | `GET /v1/nodes/{name}`, `DELETE …` | → [`cluster::NodeView`] |
//! | `POST /v1/nodes/{name}:cordon`, `:uncordon` | → [`cluster::NodeView`] |
//! | `POST /v1/nodes/{name}:drain` | [`placement::DrainNode`] → [`cluster::NodeView`] |
//! | `POST /v1/nodes/{name}:reboot` | [`placement::RebootNode`] → [`cluster::NodeView`] |
//! | `POST /v1/nodes/{name}:down` | → [`cluster::NodeView`] |
//! | `GET /v1/nodes/{name}/doctor` | → list of [`server::Finding`]; one, `node`, if it does not answer |
//! | `GET /v1/nodes/{name}/policy` | → [`placement::NodePolicy`] |
//! | `PUT /v1/nodes/{name}/policy` | [`placement::NodePolicy`] → [`cluster::NodeView`] |
//!
//! * `:drain` moves the VMs of a node away. `:uncordon` also ends a drain.
//! * `:reboot` announces that the host of a node reboots, so that its VMs are not started elsewhere. The host
//!   itself is rebooted by its operator.
//! * `:down` is an operator's statement that nothing runs on the node any more. The cluster does
//!   not verify it.
//!
//! # The cluster
//!
//! | request | body → response |
//! |---|---|
//! | `GET /v1/cluster` | → [`cluster::ClusterStatus`] |
//! | `GET /v1/cluster/ca` | → [`cluster::Authorities`] |
//! | `POST /v1/cluster:init` | [`cluster::InitCluster`] → [`cluster::ClusterStatus`] |
//! | `POST /v1/cluster:join` | [`cluster::Applicant`] → [`cluster::Admission`] |
//! | `POST /v1/cluster:transfer-leader` | [`cluster::TransferLeader`] → [`cluster::ClusterStatus`] |
//! | `POST /v1/cluster:rotate-authority` | → [`cluster::ClusterStatus`] |
//! | `POST /v1/cluster:limit-down` | [`cluster::DownLimit`] → [`cluster::ClusterStatus`] |
//! | `POST /v1/cluster:raise-level` | [`cluster::RaiseLevel`] → [`cluster::ClusterStatus`] |
//! | `POST /v1/node:join` | [`cluster::JoinCluster`] → [`cluster::Admission`] |
//! | `POST /v1/tokens`, `POST /v1/join-tokens` | [`cluster::CreateToken`] → 201 [`cluster::TokenView`] |
//! | `GET /v1/tokens`, `GET /v1/join-tokens` | → [`Page`] of [`cluster::TokenView`] |
//! | `GET /v1/tokens/{name}` | → [`cluster::TokenView`] |
//! | `DELETE /v1/tokens/{name}`, `DELETE /v1/join-tokens/{name}` | → `{}` |
//!
//! * A new node sends `cluster:join` to a member, with the secret of a join token instead of an API token.
//! * `cluster:init` and `node:join` are possible on the node's Unix socket only.
//! * `cluster:rotate-authority` begins to replace the cluster's certificate authority.
//!
//! # Policies and the audit log
//!
//! | request | body → response |
//! |---|---|
//! | `GET /v1/policies` | → [`Page`] of [`policy::PolicyView`] |
//! | `GET /v1/policies/{name}` | → [`policy::PolicyView`] |
//! | `PUT /v1/policies/{name}` | [`policy::PutPolicy`] → [`policy::PolicyView`] |
//! | `DELETE /v1/policies/{name}` | → `{}` |
//! | `POST /v1/policies:test` | [`policy::TestPolicies`] → [`policy::Verdict`] |
//! | `GET /v1/audit` | → lines of JSON, one [`audit::Entry`] each, oldest first |
//! | `GET /v1/audit/chains` | → [`audit::Chains`] |
//!
//! * Except for the last one, these paths also exist below `/v1/projects/{p}/`, for one project.
//! * `/v1/audit` takes `?after=SEQ`, `?since_ms=N&until_ms=N`, and `?by=`, `?action=`, `?name=` and
//!   `?outcome=`. With `?follow=true` it continues with new lines. After 10 s without a line it sends an
//!   empty one.
//!
//! # Use and history
//!
//! | request | response |
//! |---|---|
//! | `GET /v1/stats` | [`stats::StatsList`]: what VMs and hosts use |
//! | `GET /v1/events` | lines of JSON, one [`event::Event`] each, oldest first |
//!
//! * `/v1/stats` takes `?project=P` and `?node=NAME`. Rates follow from the counters of two responses.
//!   With `?cpu_only=true` the nodes may return only processor time, which is faster.
//! * `/v1/events` takes `?since_ms=N&until_ms=N` (Unix time) and `?project=P`, which leaves out the VMs of
//!   other projects. With `?follow=true` it continues with new events, and sends an empty line when nothing
//!   has happened for 10 s. `?after=R` begins after revision R.
//! * Each node keeps the newest 16,384 events (`retention.events`). After it got a copy of the state instead
//!   of the log, an event `gap` shows where some are missing.
//!
//! # The node that responds
//!
//! | request | response |
//! |---|---|
//! | `GET /v1/version` | [`server::Version`] |
//! | `GET /v1/openapi.json` | the OpenAPI document of this API |
//! | `GET /v1/health` | [`server::Health`], with status 503 if the node knows no leader |
//! | `GET /v1/progress/{id}` | [`server::RequestProgress`] of the request with this [`PROGRESS_HEADER`] |
//! | `GET /v1/doctor` | list of [`server::Finding`] |
//! | `GET /v1/watch?after=R` | lines of JSON, one [`watch::Event`] each; 410 if R is too old |
//! | `GET /health`, `/health/live`, `/health/ready`, `/health/startup` | [`server::Probe`], 200 or 503 |
//! | `POST /v1/config:reload` | [`server::Reloaded`]: the node has read its settings again |
//! | `GET /metrics` | metrics in the text format of Prometheus, or in OpenMetrics |
//!
//! * `/v1/watch` takes `?kinds=` with `all`, or with names of [`watch::Kind`]s and commas between them. The
//!   default is `vm`. Without `after` it begins at the present revision.
//! * A watch can continue at any node, also after a restart. Each node keeps the newest 8,192 changes, and up
//!   to 16 MiB of them on its disk. It has none from before it got a copy of the state instead of the log.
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
//!   `cluster:rotate-secret-key`, `config:reload`, `:import` and `:restore` of a volume, and `:attach` and
//!   `DELETE` of a kept volume. Their response is kept when they have ended, and a repetition before that
//!   gets 503 with `outcome_unknown`. Below feature level 13 they ignore the key.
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
//! * The condition is checked in one step with the change. Only `:import` and `:restore` of a volume, `:fork`
//!   below feature level 13, `config:reload`, `node:join`, `cluster:init`, `cluster:transfer-leader` and
//!   `cluster:rotate-secret-key` check it before they begin.
//! * Below feature level 13 only VMs and volumes have versions, and below level 17 lists have none. Other
//!   changes with `If-Match` get 409.
#![forbid(unsafe_code)]

pub mod application;
pub mod attachments;
pub mod audit;
#[cfg(feature = "client")]
pub mod client;
pub mod cluster;
mod error;
pub mod event;
pub mod health;
pub mod image;
pub mod job;
pub mod limits;
pub mod moment;
pub mod network;
pub mod placement;
pub mod policy;
pub mod port;
pub mod project;
pub mod reference;
pub mod removal;
pub mod retry;
pub mod rights;
pub mod secret;
pub mod server;
pub mod stats;
pub mod token;
#[cfg(feature = "client")]
pub mod trace;
pub mod update;
pub mod vm;
pub mod volume;
pub mod watch;
pub mod websocket;

pub use blixard_vmm_api::VmId;
pub use blixard_vmm_api::names::{NAMES_DOMAIN, NAMES_PORT};
#[cfg(feature = "client")]
pub use client::{Client, ClientError};
pub use error::{ApiError, Detail};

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
pub const DEFAULT_PROJECT: &str = "default";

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
