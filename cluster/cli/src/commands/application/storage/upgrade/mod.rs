//! Compose services of version 0.1.0 have their data on the disks of their VMs. Only a guest can move it to
//! volumes, so the next `compose up` does that, and not the upgrade of the cluster.

pub mod on_disks;
pub mod relocate;
pub mod relocation;
pub mod renamed;
pub mod revive;
