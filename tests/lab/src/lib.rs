//! What scenarios use to drive the hosts of a lab or a rig. This code runs on host 0.
//!
//! It panics on every failure, which fails the scenario.
#![forbid(unsafe_code)]

mod answer;
mod cluster;
mod host;
mod page;
mod traces;
mod wait;

pub use answer::Answer;
pub use cluster::{Cluster, Life, SMALL_DEFAULTS};
pub use host::Host;
pub use page::PageServer;
pub use traces::assert_no_traces;
pub use wait::{eventually, until};

/// The programs under test, on each host.
pub const PROGRAMS: &str = "/opt/blixard";
/// The folder with `busybox.tar` and `debian.tar`, on each host.
pub const IMAGES: &str = "/opt/images";
/// The source tree, on each host.
pub const SOURCE: &str = "/opt/source";
/// The state of the services, on each host.
pub const STATE: &str = "/var/lib/blixard";
/// Only the hosts of a lab have this file.
pub const LAB_TARGET: &str = "/etc/systemd/system/lab.target";
/// The source tree, on the machine that runs the lab or the rig.
pub const SOURCE_TREE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Whether this host belongs to a lab, and not to a rig.
pub fn is_lab() -> bool {
    std::path::Path::new(LAB_TARGET).exists()
}

/// The release of the stock kernel for guests, which each host has in `/boot`.
pub fn guest_kernel() -> String {
    let names = std::fs::read_dir("/lib/modules").unwrap().flatten();
    names.map(|entry| entry.file_name().into_string().unwrap()).find(|name| name.contains("cloud")).unwrap()
}
