//! Requests to the node and streams to guests that several commands need.

pub mod choice;
pub mod console;
pub mod context;
pub mod copies;
pub mod delivery;
pub mod download;
pub mod exec;
pub mod folders;
pub mod forks;
pub mod images;
pub mod inactive;
pub mod job_runs;
pub mod kernels;
pub mod lifecycle;
pub mod local_mounts;
pub mod mesh;
pub mod moves;
pub mod node_removal;
pub mod poll;
pub mod pull;
pub mod pump;
pub mod rescue;
pub mod shares;
pub mod support;
pub mod transfer;
pub mod volumes;
