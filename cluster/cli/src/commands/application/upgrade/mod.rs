//! Applications that version 0.1.0 has created. `storage::upgrade` deals with the data on their disks.

pub mod builds;
pub mod joined;
pub mod name;
