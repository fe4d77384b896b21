//! Serves offers, shares and shared volumes to guests, with one `blixard-fs` for each VM and file system.
//!
//! The agent prepares a mount that is attached nowhere, and only the daemon's namespace gets it. So the
//! kernel removes mounts and loop devices with the last daemon, and nothing has to be recorded.
//!
//! * `declared`: the shares of this host; `offers`: the folders of its users; `account`: their rights
//! * `devices`: which file systems a VM has; `memory`: its memory file
//! * `daemon`: starts a daemon; [`helper`]: prepares its namespaces; `ids`: the users of guests on the host
//! * `state`, `open_files`: let a new daemon continue for a guest that was suspended
//! * [`archive`]: packs and unpacks the files of a shared volume for a move
//! * `tree`, `loop_device`, `ext4`: system calls for mounts, loop devices and mounted volumes

pub(crate) mod account;
pub mod archive;
pub(crate) mod daemon;
pub(crate) mod declared;
pub(crate) mod devices;
pub(crate) mod ext4;
pub mod helper;
mod ids;
mod loop_device;
pub(crate) mod memory;
pub(crate) mod offers;
pub(crate) mod open_files;
pub(crate) mod state;
pub(crate) mod tree;
