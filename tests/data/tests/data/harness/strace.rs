//! Watches the system calls of services, and holds or ends them at one.

use std::fs;

use super::user::Process;
use super::{Cluster, until};

impl Cluster {
    /// Attaches `strace` with these options to services of host 1. It lets go when the result is dropped.
    pub fn strace(&self, services: &[&'static str], options: &str) -> Process {
        let pids: Vec<_> = services.iter().map(|service| self.pid(service, 1).unwrap().to_string()).collect();
        let strace = self.spawn(format!("strace -y -qq -s0 -b execve {options} -p {}", pids.join(",")));
        let is_traced = |pid: &String| {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
            threads
                .filter_map(|it| fs::read_to_string(it.path().join("status")).ok())
                .all(|it| !it.contains("TracerPid:\t0"))
        };
        until("strace has attached", || pids.iter().all(is_traced));
        strace
    }
}
