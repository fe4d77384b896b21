//! Tests of the node as a process, with simulated agents. They use its sockets as users and other nodes do.
#![forbid(unsafe_code)]
// The futures of `Api::call` are nested more deeply than the default allows.
#![recursion_limit = "256"]
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::string_slice,
    clippy::print_stderr,
    clippy::cast_possible_truncation,
    reason = "a failed test is what these are for"
)]

mod access;
mod addresses;
mod applications;
mod audit;
mod authority_key;
mod auto_remove;
mod between_nodes;
mod caller;
mod certificates;
mod changes;
mod cluster;
mod common;
mod conditions;
mod devices;
mod docker_socket;
mod doctor;
mod endurance;
mod expiry;
mod failures;
mod health;
mod hooks;
mod images;
mod jobs;
mod metric_export;
mod metrics;
mod moves;
mod named_volumes;
mod names;
mod namespaces;
mod networks;
mod openapi;
mod operations;
mod outbound;
mod pieces;
mod probes;
mod progress;
mod pulls;
mod refusals;
mod release;
mod repetitions;
mod resilience;
mod rights;
mod rights_of_changes;
mod secret_masks;
mod secrets;
mod settings;
mod sizes;
mod storage_rollouts;
mod storages;
mod streams;
mod traces;
mod unstarted;
mod updates;
mod usage;
mod versions;
mod vm_admission;
mod vms;
mod volumes;
mod watch_kinds;
mod watching;
mod websockets;
