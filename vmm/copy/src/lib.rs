//! Copies files between a user's computer and a guest as a tar stream. The command line is on one side, and
//! init's own program on the other, so it works with images that have no programs.
//!
//! * [`pack`] writes a tar, [`unpack`] creates its files; both need little memory
//! * [`place`]: where files go, by the rules of `docker cp`
//! * [`program`]: the program in the guest, and its arguments
//! * [`operation`]: what that program does with single files and with ports
//! * [`delivery`]: keeps the copy of a mounted folder up to date; [`tree`]: folders within one machine
//! * `entry`, [`read`], `write`: the stream, whose headers `blixard-tar` encodes and decodes
#![forbid(unsafe_code)]

mod browse;
pub mod delivery;
mod entry;
mod error;
mod folder;
pub mod operation;
pub mod pack;
pub mod place;
pub mod program;
pub mod read;
pub mod saved;
pub mod tree;
pub mod unpack;
mod words;
mod write;

pub use error::CopyError;
