//! Reads application files and compose files, and the local files that they name. It makes no requests.
//! `load` is the entry point.

mod balancer;
pub mod build;
mod compose;
mod compose_service;
mod dependencies;
mod documents;
mod extension;
pub mod fields;
mod health;
mod jobs;
pub mod load;
pub mod model;
pub mod names;
pub mod networks;
mod node;
mod notes;
mod order;
pub mod outline;
pub mod own;
mod process;
mod service;
pub mod sizes;
pub mod storage;
mod support;
pub mod tree;
pub mod values;
pub mod wanted;
