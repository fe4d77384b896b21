//! Types shared by agent, VMM and guest, and their checks. This crate uses no I/O, no clock and no
//! randomness.
//!
//! * [`id`]: the identity of a VM; [`typed_id`]: those of named volumes and moves
//! * [`config`]: the configuration of one VMM process; [`cmdline`]: the words of a kernel's command line
//! * [`cpu`]: the CPU features that guests may use; [`snapshot`]: snapshots and restored VMs
//! * [`control`]: requests to a running VMM, its replies, and the events it sends
//! * [`migration`]: sends a running VM to another VMM
//! * [`changes`]: the segments of a disk that a guest has changed
//! * [`standby`]: cuts of a running VM's disks, for a copy on another host
//! * [`exit`]: why a VM ended, as a value and as a process exit code
//! * [`guest`]: the configuration of a guest, and the messages between host and guest over vsock
//! * [`identity`]: the identity that a restored or forked guest takes on
//! * [`template`]: guests that have booted and wait to become a VM; [`spare`]: VMMs that wait for a VM
//! * [`names`]: how a guest resolves names; [`cloud_init`]: data for cloud-init
//! * [`health`]: health checks of the workload; [`mask`]: hides secrets in output that is stored
//! * [`streams`]: where the streams of a workload lead; [`output`]: the file that records its output
//! * [`process`]: limits and privileges of a workload; [`signal`]: names of signals
//! * [`rate`]: rate limits of devices; [`shortage`]: full disks and lack of memory
//! * [`share`]: folders that a host offers; [`outbound`]: where a VM may connect
//! * [`share_link`]: messages between init and the daemon that serves shared files
//! * [`stats`]: counters of a VMM, and the events of its flight recorder
#![forbid(unsafe_code)]

pub mod changes;
mod check;
pub mod cloud_init;
pub mod cmdline;
pub mod config;
pub mod control;
pub mod cpu;
mod cpu_names;
pub mod exit;
pub mod guest;
pub mod health;
pub mod id;
pub mod identity;
mod limits;
mod mac;
pub mod mask;
pub mod migration;
pub mod names;
pub mod outbound;
pub mod output;
pub mod process;
pub mod process_1;
pub mod rate;
pub mod share;
pub mod share_link;
pub mod shortage;
pub mod signal;
pub mod snapshot;
pub mod spare;
pub mod standby;
pub mod stats;
pub mod streams;
pub mod template;
pub mod typed_id;

pub use config::VmConfig;
pub use exit::ExitReason;
pub use id::VmId;
pub use typed_id::{MoveId, VolumeId};
