//! The protocol between the agent and `blixard-rbd`, which keeps volumes as images in a Ceph pool.
#![forbid(unsafe_code)]

mod client;
mod image;
mod request;

pub use client::{RbdClient, Snapshot};
pub use image::{Image, Pool, check_word};
pub use request::{Problem, ProblemKind, Reply, Request, Space};
