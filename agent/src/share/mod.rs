//! Serves shares and shared volumes to guests, with one virtiofsd for each VM and file system.
//!
//! The agent prepares a mount that is attached nowhere, and only the daemon's namespace gets it. So the
//! kernel removes mounts and loop devices with the last daemon, and nothing has to be recorded.
//!
//! * `declared`: the shares of this host; `devices`: which file systems a VM has; `memory`: its memory file
//! * `daemon`: starts a daemon; [`helper`]: prepares its namespaces; `supervisor`: stays its parent
//! * `databases`: the files that need locks; `turns`: gives each of them one writer at a time
//! * `intercept`, `open_call`: open files in place of a daemon; `seccomp`: builds filters
//! * `ids`: the users of guests on the host; `no_setuid`: keeps set-uid programs out of shares
//! * `state`, `open_files`: let a new daemon continue for a guest that was suspended
//! * [`archive`]: packs and unpacks the files of a shared volume for a move
//! * `tree`, `loop_device`, `ext4`: system calls for mounts, loop devices and mounted volumes

pub mod archive;
pub(crate) mod daemon;
mod databases;
pub(crate) mod declared;
pub(crate) mod devices;
pub(crate) mod ext4;
pub mod helper;
mod ids;
mod intercept;
mod loop_device;
pub(crate) mod memory;
mod no_setuid;
mod open_call;
pub(crate) mod open_files;
mod seccomp;
pub(crate) mod state;
mod supervisor;
pub(crate) mod tree;
mod turns;
