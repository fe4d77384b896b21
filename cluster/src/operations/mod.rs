//! What the node does for its users, apart from any protocol. Each endpoint of [`blixard_api::endpoint`] has
//! one [`Operation`] here. Front ends and controllers run it with [`Api::call`].
//!
//! * `call`, `bodies`, [`options`], `input`, `reply`, `error`: how operations are called
//! * [`authz`], `audit`, `rates`: who may do what and how often, and who did what
//! * `mutate`, `conditions`, `in_flight`, `intent`, `progress`: what changes share
//! * `vm_admission`: who may give which settings to a VM or job
//! * `items`, `lookup`, `wait`: what reads share
//! * `members`, `fan_out`: requests to one other node, and to all
//! * `names`: what the name server for guests may read
//! * all other modules: the operations on one kind of resource

mod address_pools;
mod addresses;
mod applications;
pub(crate) mod audit;
pub mod authz;
pub(crate) mod backup_restores;
pub(crate) mod backups;
mod bodies;
pub(crate) mod call;
mod caller;
mod cluster;
pub(crate) mod conditions;
pub mod controls;
mod defaults;
mod doctor;
mod error;
mod events;
mod exposure;
mod fan_out;
pub mod fence;
pub(crate) mod images;
mod in_flight;
mod input;
mod intent;
mod items;
mod jobs;
mod kept_disks;
mod kernels;
mod lookup;
pub(crate) mod members;
pub mod metrics;
pub(crate) mod moves;
mod mutate;
pub(crate) mod names;
mod networks;
mod nodes;
mod notifiers;
pub mod options;
mod outbound;
mod paths;
mod policies;
pub(crate) mod probes;
mod progress;
mod quotas;
pub(crate) mod rates;
mod recovery;
mod reply;
mod reported_room;
mod rollout_view;
mod rollouts;
pub(crate) mod saved_disk;
pub(crate) mod saved_files;
pub(crate) mod schedules;
pub(crate) mod secrets;
mod server;
mod services;
mod shares;
pub(crate) mod standbys;
pub(crate) mod state_backups;
mod stats;
mod storages;
mod subnets;
mod tokens;
mod unknown;
pub(crate) mod usage;
mod vm_admission;
pub(crate) mod vms;
pub(crate) mod volumes;
pub(crate) mod wait;
mod watch;
mod zones;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub use self::bodies::{Argument, ArgumentOf, Product, ProductOf};
pub use self::call::{Call, Conditions, Context, Operation};
pub use self::error::Failure;
pub use self::input::Input;
use self::metrics::Metrics;
pub use self::mutate::ClientKey;
pub use self::reply::{Replied, Reply};
pub use self::vms::streams::Session;
use crate::auth::tls::Tls;
use crate::host::Agent;
use crate::host::local::Local;
use crate::images::Importer;
use crate::raft::Consensus;
use crate::transfer::Transfers;

/// What operations use.
pub struct Api {
    /// Settings that can change, rate limits and circuit breakers.
    pub controls: controls::Controls,
    /// The replicated state.
    pub consensus: Consensus,
    /// What this node knows about its own host.
    pub local: Arc<Local>,
    /// The agent.
    pub agent: Arc<dyn Agent>,
    /// Images and kernels.
    pub importer: Importer,
    /// Fetches them from other members.
    pub transfers: Transfers,
    /// The hooks of this node.
    pub hooks: Arc<crate::hooks::Hooks>,
    /// Which secrets the guests of this host have.
    pub secrets: secrets::delivery::Deliveries,
    /// Held while the host's own kernel is imported. An import whose client has left stays here for the next
    /// request.
    pub default_kernel: tokio::sync::Mutex<Option<kernels::HostImport>>,
    /// When the leader was last asked about a join token unknown to this node. Held while it is asked.
    pub join_look: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// The paths through the mesh.
    pub paths: crate::paths::Paths,
    /// The ages of standby copies, and what their tasks share.
    pub standbys: Arc<crate::standbys::Standbys>,
    /// Numbers for Prometheus.
    pub metrics: Metrics,
    /// What the checks of access rights share.
    pub guard: authz::Guard,
    /// Name of this node.
    pub node_name: String,
    /// The keys in use, when other nodes can reach this one.
    pub tls: Option<Tls>,
    /// The state folder.
    pub folder: PathBuf,
    /// The labels that this node was started with.
    pub labels: BTreeMap<String, String>,
    /// Notified when the node has a new identity and must restart its parts.
    pub restart: Arc<Notify>,
    /// Ends long answers when the node stops.
    pub stop: CancellationToken,
}

/// The [`Api`], shared by all requests.
pub type Shared = Arc<Api>;
