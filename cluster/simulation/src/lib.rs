//! Simulates the control plane: whole clusters in one process, with faults, reproducible from a seed. See
//! README.md.
#![forbid(unsafe_code)]

pub mod agentless;
pub mod alone;
pub mod amnesia;
mod census;
pub mod change;
mod checks;
mod clients;
mod clock;
mod dice;
mod disk;
pub mod distant;
mod faults;
mod history;
mod host;
mod liar;
pub mod linear;
mod loss;
mod member;
mod minority;
mod mover;
pub mod moves;
mod network;
mod node;
mod operator;
pub mod outdated;
pub mod plans;
pub mod run;
pub mod stalled;
pub mod takeover;
mod trace;
pub mod transfer;
pub mod upgrade;
mod world;

/// The same allocator as in the node. With musl's own, a run takes 1.5 times as long.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
