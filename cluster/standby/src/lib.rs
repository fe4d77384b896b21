//! Keeps a copy of a VM's disks at one instant on another host. The README describes the protocol.
//!
//! The code blocks, and reaches disks, VMM and network only through traits.
#![forbid(unsafe_code)]

mod blocks;
mod disk;
mod head;
mod journal;
mod receiver;
mod salvage;
mod sender;
mod watch;
mod wire;

pub use disk::{BLOCK, Disk, Extent, PIECE};
pub use head::{Cut, last_cut};
pub use journal::Journal;
pub use receiver::Receiver;
pub use salvage::salvage;
pub use sender::{Guest, Made, Sender};
pub use watch::{Facts, Likeness, Step, Watch};
pub use wire::Link;
