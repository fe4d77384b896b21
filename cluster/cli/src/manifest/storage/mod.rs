//! What gives a service files: volumes, folders, secrets and configs.
//!
//! The readers list the paths of this computer in `files` of a service. Once the cluster is known, `layout`
//! decides where each of them goes, or `lower` does for a cluster that cannot stack mounts.

pub mod again;
pub mod files;
pub mod folder_volumes;
pub mod keyed;
pub mod layout;
pub mod lower;
pub mod mounts;
pub mod secrets;
pub mod sockets;
pub mod volumes;
mod volumes_from;
