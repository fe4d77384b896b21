//! Why a node cannot run, or had to stop.

use blixard_api::client::ClientError;
use blixard_registry::RegistryError;

use crate::admission::AuthorityError;
use crate::auth::AuthError;
use crate::http::metrics::TelemetryError;
use crate::http::serve::ServeError;
use crate::images::blobs::BlobError;
use crate::raft::writes::WRITE_MAX;
use crate::raft::{ConsensusError, ProposeError};
use crate::state::Refusal;

/// Why a node cannot run, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// See [`ConsensusError`].
    #[error("cannot start consensus")]
    Consensus(#[from] ConsensusError),
    /// See [`BlobError`].
    #[error("cannot open the content store")]
    Blobs(#[from] BlobError),
    /// See `ServeError`.
    #[error("cannot serve the API")]
    Serve(#[from] ServeError),
    /// The cluster cannot be created.
    #[error("cannot create the cluster")]
    Propose(#[from] ProposeError),
    /// The replicated state refuses a command that the start needs.
    #[error("cannot create the cluster")]
    Refused(#[source] Refusal),
    /// See [`AuthError`].
    #[error("cannot use this node's identity")]
    Identity(#[from] AuthError),
    /// The certificate authority cannot be created or used.
    #[error("cannot let other nodes join")]
    Authority(#[from] AuthorityError),
    /// The cluster does not let this node join.
    #[error("cannot join the cluster")]
    Join(#[source] Box<ClientError>),
    /// The node has VMs, which it would lose by joining another cluster.
    #[error(
        "this node has VMs, which it would lose by joining a cluster: remove them first, or remove `join` from its settings"
    )]
    HasVms,
    /// The node would become the only voter, although no other node can reach it.
    #[error(
        "this node is behind NAT, so it cannot vote: use a node that has an address, or set `address` in place \
         of `behind-nat` to one that other hosts reach"
    )]
    BehindNat,
    /// The settings of registries are wrong.
    #[error("cannot use the settings in [registries]")]
    Registries(#[from] RegistryError),
    /// A hook cannot be prepared.
    #[error("cannot use the hook {0}")]
    Hook(String),
    /// The settings of the certificate for clients are wrong.
    #[error("cannot use the settings in [tls]: {0}")]
    Tls(String),
    /// Two metrics have the same name.
    #[error("cannot register the metrics")]
    Metrics(#[from] prometheus::Error),
    /// Metrics or traces cannot be set up.
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
    /// The id of the present boot cannot be read.
    #[error("cannot read the boot id of this host")]
    Boot(#[source] std::io::Error),
    /// The default network has an invalid subnet.
    #[error("the default network is not valid: {0}")]
    Network(String),
    /// The stored state is damaged, and no other member is known that has a copy.
    #[error(
        "what this node has stored is damaged, and no other member of its cluster is known: run the node once with --restore, \
         or put back the folder `raft` from a backup and run it once with --force-new-cluster"
    )]
    Lost(#[source] ConsensusError),
    /// `--restore` or `--list-backups` has failed.
    #[error("{0}")]
    Restore(String),
    /// Another process is restoring the state.
    #[error("its state is being restored: start it when `blixard-node --restore` has ended")]
    Restoring,
    /// The damaged files cannot be moved away.
    #[error("cannot move the damaged files away")]
    Aside(#[source] std::io::Error),
    /// A write does not end. The node stops, so that another one can lead.
    #[error("the disk of this node hangs: a write has taken more than {} s", WRITE_MAX.as_secs())]
    Hangs,
    /// Consensus stopped by itself, because a disk failed. If the node continued, it would respond
    /// from old state.
    #[error("consensus has stopped: {0}")]
    Stopped(String),
}
