//! The forms of values that fields of files and options of the command line have in common. An error says
//! what is possible.

pub mod container;
pub mod limits;
pub mod mounts;
pub mod network;
pub mod process;
pub mod restart;
pub mod secrets;
pub mod tmpfs;
pub mod units;
