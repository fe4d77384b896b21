//! `blixard-node`: the cluster process of a node, without privileges.
//!
//! | part | does | woken by |
//! |---|---|---|
//! | [`http`] | listens, and turns requests into calls of operations | requests |
//! | [`operations`] | checks rights and arguments, proposes commands, waits, streams | calls |
//! | [`raft`] | replicates commands, makes them durable, and applies them | proposals |
//! | [`state`] | the replicated records, and how commands change them: pure | applied entries |
//! | `audit` | keeps the lines of the audit log in files | applied entries |
//! | [`auth`] | keys and certificates of nodes, tokens of users | changes of trust, time |
//! | [`scheduler`] | chooses nodes for VMs: pure | requests, lost nodes, drains |
//! | `drain` | decides what a drain does with each VM: pure | requests, the leader's rounds |
//! | `liveness` | finds dead nodes, manages leases: pure except for its loops | heartbeats, the clock |
//! | [`host`] | sends this node's plan to its agent, receives reports | each applied entry, each report |
//! | [`moves`] | copies disks and memory between nodes | each applied entry, connections |
//! | [`standbys`] | keeps copies of disks on other nodes | writes, each applied entry, connections |
//! | `paths` | probes the paths through the mesh, and finds why one is broken | the clock, `doctor` |
//! | [`background`] | looks after VMs, members and more; runs all tasks | each applied entry, the clock |
//! | `link` | derives the plans of `blixard-link`, detects NAT | each applied entry, joins |
//! | [`admission`] | creates a cluster's authority, asks to join a cluster | requests, the start |
//! | `hooks` | calls programs and endpoints of operators | requests, changes of this node's VMs |
//! | [`images`] | imports images and kernels, stores content by digest | uploads |
//! | [`transfer`] | copies that content between nodes | plans, requests, connections |
//! | `telemetry` | exports metrics and traces | events of all parts |
//! | [`node`] | starts and stops all of these | the start, signals |
//! | [`program`] | reads the settings, handles signals, runs the node | `main` |
//!
//! [`raft`] (with `audit` and `liveness`), [`state`] and [`auth`] are crates of their own.
//!
//! This process touches no device, no process of another user and no network configuration. That is the
//! agent's work. The node sends it requests over a Unix socket, as defined in `blixard_agent_api`.
#![forbid(unsafe_code)]

pub mod admission;
pub mod background;
pub mod byte_stream;
pub mod disk;
mod drain;
pub mod errors;
#[cfg(test)]
mod growth;
mod hooks;
pub mod host;
pub mod http;
pub mod images;
mod link;
mod member_client;
mod mesh;
pub mod moves;
pub mod node;
mod notify;
pub mod operations;
mod paths;
pub mod program;
mod resilience;
mod schedule;
mod setting_rules;
pub mod standbys;
mod subnet;
mod telemetry;
mod time_zone;
mod tls_settings;
pub mod transfer;
mod tuning;
pub mod usage;

pub use blixard_auth as auth;
pub use blixard_consensus::{self as raft, clock, watch};
use blixard_consensus::{audit, liveness};
pub use blixard_state::{self as state, scheduler};

/// Unit tests use the node's allocator, because musl's makes the model tests slow.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
