//! Compares the wanted state of an application with what exists, and lists the steps between them. Pure.

pub mod anonymous;
pub mod balancers;
pub mod compare;
pub mod disks;
pub(crate) mod inherit;
pub mod jobs;
pub mod links;
mod networks;
pub mod patch;
pub mod present;
pub mod repair;
pub(crate) mod reverse;
pub mod root;
mod rounds;
pub(crate) mod sharing;
pub mod sizes;
pub mod stages;
pub mod steps;
pub(crate) mod storages;
pub mod upgrade;
