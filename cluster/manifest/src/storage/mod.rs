//! What gives a service files: volumes, folders, secrets and configs.
//!
//! The readers list the paths of this computer in `files` of a service. Once the cluster is known, `layout`
//! decides where each of them goes, or `upgrade` does while the data is on the disks of VMs.

pub mod again;
pub mod files;
pub mod folder_volumes;
pub mod keyed;
pub mod layout;
pub(crate) mod mounts;
pub mod secrets;
pub(crate) mod sockets;
pub mod upgrade;
pub(crate) mod volumes;
pub(crate) mod volumes_from;
